//! Headless Chromium, driven by its DevTools protocol over a pipe: JSON messages, each ended by a zero byte.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use anyhow::{Context, Result, ensure};
use blkrepl_tests::proc::{is_root, run_ok};
use blkrepl_tests::wait::{wait_for, wait_until};
use serde_json::{Value, json};

use super::watched::LIMIT;

const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking \
                     --disable-component-update --disable-sync --no-proxy-server --hide-scrollbars \
                     --remote-debugging-pipe";

pub(crate) struct Browser {
    child: Child,
    to: ChildStdin,
    from: Receiver<Value>,
    calls: u64,
    session: Option<Value>,
    /// Exceptions, and what the policy of the page has blocked.
    pub(crate) complaints: Vec<String>,
    /// Every address that the page has asked for.
    pub(crate) requests: Vec<String>,
}

impl Browser {
    /// Its profile and its log go to `dir`.
    pub(crate) fn start(dir: &Path) -> Result<Self> {
        let mut child = Command::new("sh")
            .args(["-c", "exec chromium \"$@\" 3<&0 4>&1 </dev/null >&2", "sh"])
            .args(FLAGS.split(' '))
            .arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
            .arg(format!("--user-data-dir={}", dir.join("chromium").display()))
            .args(is_root().then_some("--no-sandbox"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(dir.join("chromium.log"))?)
            .spawn()?;
        let (to, output) = child.stdin.take().zip(child.stdout.take()).context("no pipes")?;
        let (sender, from) = channel();
        std::thread::spawn(move || {
            let messages = BufReader::new(output).split(0).map_while(Result::ok);
            messages.filter_map(|bytes| serde_json::from_slice(&bytes).ok()).try_for_each(|m| sender.send(m))
        });
        let complaints = Vec::new();
        let requests = Vec::new();
        let mut browser = Self { child, to, from, calls: 0, session: None, complaints, requests };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}))?;
        let tab = browser
            .call("Target.attachToTarget", json!({"targetId": target["targetId"], "flatten": true}))?;
        browser.session = Some(tab["sessionId"].clone());
        for domain in ["Runtime", "Log", "Network"] {
            browser.call(&format!("{domain}.enable"), json!({}))?;
        }
        Ok(browser)
    }

    pub(crate) fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.calls += 1;
        let mut message = json!({"id": self.calls, "method": method, "params": params});
        if let Some(session) = &self.session {
            message["sessionId"] = session.clone();
        }
        self.to.write_all(format!("{message}\0").as_bytes())?;
        loop {
            let message =
                self.from.recv_timeout(LIMIT).with_context(|| format!("Chromium, asked {method}"))?;
            let told = &message["params"];
            match message["method"].as_str() {
                Some("Runtime.exceptionThrown") => self.complaints.push(told.to_string()),
                Some("Log.entryAdded")
                    if told["entry"]["source"] != "network" && told["entry"]["level"] == "error" =>
                {
                    self.complaints.push(told.to_string());
                }
                Some("Network.requestWillBeSent") => {
                    self.requests.extend(told["request"]["url"].as_str().map(String::from));
                }
                None if message["id"] == self.calls => {
                    ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                    return Ok(message["result"].clone());
                }
                _ => {}
            }
        }
    }

    pub(crate) fn open(&mut self, url: &str) -> Result<()> {
        self.call("Page.navigate", json!({"url": url})).map(drop)
    }

    /// A screen of this size, in `light` or `dark`. A narrow one is a phone's.
    pub(crate) fn screen(&mut self, width: u32, height: u32, scheme: &str) -> Result<()> {
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        self.call("Emulation.setDeviceMetricsOverride", metrics)?;
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.call("Emulation.setEmulatedMedia", features).map(drop)
    }

    /// The value of an expression, in which `one` and `all` find elements.
    pub(crate) fn value(&mut self, expression: &str) -> Result<Value> {
        let expression = format!(
            "((one, all) => ({expression}))(s => document.querySelector(s), s => [...document.querySelectorAll(s)])"
        );
        let request = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let answer = self.call("Runtime.evaluate", request)?;
        ensure!(answer["exceptionDetails"].is_null(), "{}", answer["result"]["description"]);
        Ok(answer["result"]["value"].clone())
    }

    pub(crate) fn wait_true(&mut self, expression: &str) -> Result<()> {
        wait_for(expression, LIMIT, || {
            let value = self.value(expression)?;
            ensure!(value == true, "it is {value}; complaints: {:?}", self.complaints);
            Ok(())
        })
    }

    /// Waits until an element is rendered with all these words.
    pub(crate) fn wait_text(&mut self, selector: &str, words: &[&str]) -> Result<()> {
        wait_for(&format!("{words:?} in {selector}"), LIMIT, || {
            let shown =
                self.value(&format!("one({0}).checkVisibility() && one({0}).innerText", json!(selector)))?;
            let text = shown.as_str().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(words.iter().all(|word| text.contains(word)), "it says: {text}; {:?}", self.complaints);
            Ok(())
        })
    }

    /// Clicks the middle of an element with the mouse.
    pub(crate) fn click(&mut self, selector: &str) -> Result<()> {
        let element = format!("one({})", json!(selector));
        let find =
            format!("{element}.scrollIntoView({{block: 'center'}}), {element}.getClientRects()[0].toJSON()");
        let place = self.value(&find)?;
        let middle = |low: &str, high: &str| Some((place[low].as_f64()? + place[high].as_f64()?) / 2.0);
        let x = middle("left", "right");
        let y = middle("top", "bottom");
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({"type": kind, "x": x, "y": y, "button": "left", "clickCount": 1});
            self.call("Input.dispatchMouseEvent", event)?;
        }
        Ok(())
    }

    /// Saves the whole page as PNG.
    pub(crate) fn picture(&mut self, file: &Path, scale: f64) -> Result<()> {
        let mut clip =
            self.value("scrollTo(0, 0), document.documentElement.getBoundingClientRect().toJSON()")?;
        clip["scale"] = scale.into();
        let shot =
            self.call("Page.captureScreenshot", json!({"clip": clip, "captureBeyondViewport": true}))?;
        let coded = tempfile::NamedTempFile::new()?;
        fs::write(&coded, shot["data"].as_str().context("no picture")?)?;
        let from = coded.path().to_string_lossy();
        let to = file.to_string_lossy();
        run_ok("sh", &["-c", "base64 -d \"$0\" >\"$1\"", &from, &to], LIMIT).map(drop)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _asked = self.to.write_all(b"{\"id\":0,\"method\":\"Browser.close\"}\0");
        let _ended = wait_until("Chromium's end", LIMIT, || !matches!(self.child.try_wait(), Ok(None)));
        let _killed = self.child.kill().and_then(|()| self.child.wait());
    }
}
