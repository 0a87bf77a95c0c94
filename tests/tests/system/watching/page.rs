//! The page, in Chromium and as bytes. Screenshots stay in `target/test-logs/page`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::Cluster;
use blkrepl_tests::binary::target_dir;
use blkrepl_tests::proc::missing;
use blkrepl_tests::report::skipped;
use blkrepl_tests::wait::wait_until;
use serde_json::{Value, json};

use super::browser::Browser;
use super::watched::{Client, LIMIT, http, with_watched};

const SECRET: &str = "s3cret";
const MARKUP: &str = "<img src=x onerror=alert(1)>";
const FITS: &str = "document.documentElement.scrollWidth <= innerWidth && visualViewport.scale == 1";

#[test]
fn the_page_follows_a_cluster_through_a_bad_night() {
    if let Some(reason) = missing(&["chromium", "curl"]) {
        return skipped("page", &reason);
    }
    let mut names: Vec<_> = (0..11).map(|n| format!("v{n:02}")).collect();
    names.push("a-volume-with-a-name-that-is-too-long-for-a-phone".into());
    let volumes: Vec<_> = names.iter().map(|name| (name.as_str(), 1 << 20)).collect();
    with_watched("page", &volumes, |cluster, addresses| {
        let shots = target_dir()?.join("test-logs/page");
        fs::create_dir_all(&shots)?;
        let client = Client::start(cluster, "v03", Duration::from_millis(20))?;
        let mut browser = Browser::start(cluster.dir())?;
        let url = format!("http://{}/", addresses[1]);
        browser.screen(1280, 800, "light")?;
        browser.open(&url)?;
        a_good_day(cluster, &mut browser)?;
        tells_no_secret(cluster, &mut browser, &addresses[1])?;
        answers_many_from_one_reading(&addresses[1])?;
        draws_curves(&mut browser, &shots)?;
        many_nodes_fit(&mut browser, &shots)?;
        a_bad_night(cluster, &mut browser, &shots, &addresses[1])?;
        drop(client);
        ensure!(browser.complaints.is_empty(), "{:?}", browser.complaints);
        let outside: Vec<_> = browser.requests.iter().filter(|asked| !asked.starts_with(&url)).collect();
        ensure!(outside.is_empty() && !browser.requests.is_empty(), "it asked for {outside:?}");
        Ok(())
    });
}

/// Lets each reading have 64 nodes for a while.
fn many_nodes_fit(browser: &mut Browser, shots: &Path) -> Result<()> {
    browser.value(
        "(window.realFetch = fetch, window.fetch = async (path, options) => {
            const answer = await realFetch(path, options);
            if (path !== 'page/now') return answer;
            const now = await answer.json();
            const machines = Array.from({ length: 64 }, (_, at) => ({ ...now.machines[0], name: `node${at}`,
                zone: `rack${at % 4}`, ...(at === 59 && { level: 'bad', state: 'down' }) }));
            return Response.json({ ...now, machines, hosts: '1000 hosts, 1 silent' });
        }, true)",
    )?;
    browser.wait_text("#cluster-card", &["zone rack3", "1 down", "1000 hosts, 1 silent"])?;
    browser.wait_true("all('.machine').length == 64 && one('#cluster-card').offsetHeight < 900")?;
    browser.picture(&shots.join("many.png"), 1.0)?;
    browser.value("(window.fetch = realFetch, true)")?;
    browser.wait_true("all('.machine').length == 3")
}

fn a_good_day(cluster: &Cluster, browser: &mut Browser) -> Result<()> {
    browser.wait_text("#summary", &["All is well", "12 volumes are served and in sync"])?;
    browser.wait_text(".machine[data-name=n1]", &["up", "primary of 12 of 12 volumes"])?;
    browser.wait_text(".machine[data-name=n3]", &["witness"])?;
    browser.wait_text(".machine[data-name=n1] .storage", &["free of", "promised"])?;
    browser.wait_text(".copy[data-node=n2] .place", &["B in ", ".data"])?;
    browser.wait_true(
        "one('.link.good text').textContent == '12 copies in sync' && all('.machine .tile').length == 24",
    )?;
    browser.wait_text("tr[data-name=v03]", &["served", "n1 primary", "n2 in sync", "/s", " ms"])?;
    browser.wait_text("#more", &["Show 2 more, all served"])?;
    browser.click("#more")?;
    browser.wait_true("all('#volumes tr').length == 12")?;
    browser.click("#more")?;
    browser.click("#filter")?;
    browser.call("Input.insertText", json!({"text": "V1"}))?;
    browser.wait_true("all('#volumes tr').length == 1")?;
    browser.value("one('#filter').value = ''")?;

    cluster.cli("n2", &["demote", "v10"])?.ok()?;
    browser.wait_text("#volumes tr", &["v10", "demoted by an operator"])?;
    cluster.cli("n1", &["promote", "v10"])?.ok().map(drop)
}

/// Their first points take 20 s, so this comes after all else that a good day shows.
fn draws_curves(browser: &mut Browser, shots: &Path) -> Result<()> {
    browser.wait_true("new Set(all('.curve').map(curve => curve.dataset.figure)).size == 8")?;
    browser.picture(&shots.join("desktop.png"), 1.0)?;

    browser.click("tr[data-name=v04] a")?;
    browser.wait_text("#load-card", &["of v04", "read 0 write 0 flush 0"])?;
    browser.click("tr[data-name=v03] a")?;
    browser.wait_text("#load-of", &["of v03"])?;
    browser.wait_true("all('.curve[data-figure=write_us]').length > 0")?;
    browser.click(".plot")?;
    browser.wait_text("figcaption", &["Requests a second at "])?;
    browser.click("#all-volumes")?;
    browser.wait_text("#load-of", &["of all volumes"])
}

fn tells_no_secret(cluster: &Cluster, browser: &mut Browser, address: &str) -> Result<()> {
    let service = cluster.dir().join("db.toml");
    let notify = format!("http://{address}/{SECRET}");
    fs::write(&service, format!("start = ['exec:db --password {SECRET}']"))?;
    cluster.cli("n2", &["notify", "set", "--webhook", &notify])?.ok()?;
    cluster.cli("n2", &["notify", "test"])?;
    cluster.cli("n2", &["notify", "off"])?.ok()?;
    cluster.cli("n2", &["service", "create", "db", "--file", &service.to_string_lossy()])?;
    browser.wait_text("#services", &["db", "waiting", "none of its nodes runs services"])?;
    browser.wait_text("#summary", &["Not everything is served", "service down: db"])?;
    let top = |card: &str| format!("one('#{card}-card').getBoundingClientRect().top");
    let volumes = top("volumes");
    let services = top("services");
    let rest = top("cluster");
    browser
        .wait_true(&format!("{volumes} < {services} && {services} < {rest} && {volumes} + scrollY < 300"))?;
    browser.wait_text("#events", &["service db is created"])?;
    let told = http(address, "GET /page/now")?.1;
    let known =
        cluster.cli("n2", &["events", "--local"])?.stdout + &cluster.cli("n2", &["--json", "status"])?.stdout;
    for private in [SECRET, "(uid ", "webhook from n2", "\"attached\""] {
        ensure!(known.contains(private), "not even an operator sees {private}");
        ensure!(!told.contains(private), "anybody sees {private}: {told}");
    }

    // Paths and reasons may hold any text.
    let event = json!([{"time_ms": 0, "level": "bad", "volume": MARKUP, "others": 0, "text": MARKUP}]);
    let shown = "[one('#events').textContent, all('main img').length]";
    let shown =
        browser.value(&format!("import('/page/lists.js').then(m => (m.showEvents({event}, 0), {shown}))"))?;
    ensure!(
        shown[0].as_str().is_some_and(|text| text.matches(MARKUP).count() == 2) && shown[1] == 0,
        "{shown}"
    );
    // So may what the far site of a mirror says.
    let now = json!({"machines": [], "mirrors": [{"name": "shop", "level": "warn", "state": "behind", "volumes": [],
        "role": "source", "far_role": "standby", "far_nodes": [MARKUP], "flow": "cut", "recovery": "15 min old",
        "activity": "link down", "detail": MARKUP}]});
    let shown = "[one('#mirrors').textContent, all('main img').length]";
    let shown =
        browser.value(&format!("import('/page/mirrors.js').then(m => (m.showMirrors({now}), {shown}))"))?;
    ensure!(
        shown[0].as_str().is_some_and(|text| text.matches(MARKUP).count() == 2) && shown[1] == 0,
        "{shown}"
    );
    let refusal =
        browser.value("one('#events').innerHTML = '<b>'").err().context("markup can be made of text")?;
    ensure!(refusal.to_string().contains("TrustedHTML"), "{refusal}");
    browser.wait_text("#events", &["service db is created"])?;
    browser.complaints.retain(|complaint| !complaint.contains("TrustedHTML"));
    Ok(())
}

fn answers_many_from_one_reading(address: &str) -> Result<()> {
    let viewers: Vec<_> = std::thread::scope(|scope| {
        let viewer = || (0..10).map(|_| http(address, "GET /page/now")).collect::<Vec<_>>();
        let threads: Vec<_> = (0..10).map(|_| scope.spawn(viewer)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap_or_default()).collect()
    });
    ensure!(viewers.len() == 100, "a viewer panicked");
    let time = |answer: Result<(String, String)>| {
        serde_json::from_str::<Value>(&answer?.1)?["time_ms"].as_u64().context("a reading without its time")
    };
    let times: Vec<u64> =
        viewers.into_iter().map(time).collect::<Result<BTreeSet<_>>>()?.into_iter().collect();
    ensure!(times.windows(2).all(|two| two[1] - two[0] >= 1900), "the cluster was read at {times:?}");
    for (request, code) in [("POST /page/now", 405), ("GET /page/history/x", 404), ("GET /services/db", 200)]
    {
        let (head, _) = http(address, request)?;
        ensure!(head.starts_with(&format!("HTTP/1.1 {code} ")), "{request}: {head}");
    }
    Ok(())
}

/// The page gets each volume of the real readings five times.
fn stays_readable_with_sixty_volumes(browser: &mut Browser, shots: &Path) -> Result<()> {
    browser.value(
        "window.real = fetch, window.fetch = async (...asked) => {
            const json = await (await real(...asked)).json();
            json.volumes &&= json.volumes.flatMap(v => [...'abcde'].map(end => ({...v, name: v.name + end})));
            return Response.json(json);
        }",
    )?;
    browser.wait_text("#more", &["Show 50 more, 50 of them with trouble"])?;
    browser.wait_true(&format!("all('.machine .tile').length == 120 && {FITS}"))?;
    browser.picture(&shots.join("phone-many.png"), 1.0)?;
    browser.screen(1280, 800, "dark")?;
    browser.wait_true(&format!("one('.link text').textContent == '60 copies away' && {FITS}"))?;
    browser.picture(&shots.join("desktop-many.png"), 1.0)?;
    browser.value("window.fetch = real").map(drop)
}

fn a_bad_night(cluster: &mut Cluster, browser: &mut Browser, shots: &Path, address: &str) -> Result<()> {
    cluster.kill("n1")?;
    browser.wait_text("#summary", &["node unreachable: n1", "v01 and 9 more", "service show db"])?;
    browser.wait_text(".machine[data-name=n1]", &["down"])?;
    browser.wait_text("tr[data-name=v03]", &["degraded", "n1 away lacks ", "n2 primary"])?;
    browser.wait_text("#volumes tr", &["v03"])?;
    browser.wait_text("#events", &[" more: "])?;
    let background = "getComputedStyle(document.body).backgroundColor";
    let light = browser.value(background)?;
    browser.wait_true(FITS)?;
    browser.screen(360, 740, "dark")?;
    browser.wait_true(&format!("innerWidth == 360 && {FITS} && {background} != {light}"))?;
    browser.picture(&shots.join("phone.png"), 1.0)?;
    stays_readable_with_sixty_volumes(browser, shots)?;

    cluster.kill("n3")?;
    browser.wait_text(
        "#summary",
        &["no quorum: n2 reaches 1 of 3 voters", "not served: a-volume", "v01 and 9 more"],
    )?;
    browser.wait_text("#volumes tr", &["not served", "without a majority"])?;
    browser.wait_text("#volumes tr + tr", &["not served", "for the same reason"])?;
    ensure!(http(address, "GET /")?.0.starts_with("HTTP/1.1 200"), "the page needs a quorum");
    let refuses = || http(address, "GET /services").is_ok_and(|(head, _)| head.starts_with("HTTP/1.1 503"));
    wait_until("/services to refuse without a lease", LIMIT, refuses)?;
    browser.picture(&shots.join("no-quorum.png"), 1.0)?;

    cluster.kill("n2")?;
    browser.wait_text("#summary", &["No answer from n2", "All below is as of"])?;
    browser.picture(&shots.join("lost.png"), 1.0)?;
    ["n1", "n2", "n3"].into_iter().try_for_each(|node| cluster.restart(node))?;
    browser.wait_text("#clock", &["live"])?;
    browser.wait_text(".machine[data-name=n1]", &["up"])
}
