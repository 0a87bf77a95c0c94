//! Objects of the cluster, through `kubectl proxy`: starting kubectl for each look would keep a processor busy.

use std::io::Write;
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{Kubernetes, LIMIT};

/// A claim of the chart's class. `more` replaces fields of its spec.
pub fn claim(name: &str, more: &Value) -> Value {
    let mut spec = json!({
        "storageClassName": "blkrepl", "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "32Mi"}},
    });
    more.as_object().into_iter().flatten().for_each(|(key, value)| spec[key] = value.clone());
    json!({"metadata": {"name": name}, "spec": spec})
}

/// A pod that runs a script with a claim at /data, and then sleeps. It prefers a machine. A claim whose name begins
/// with `raw` is a device.
pub fn pod(name: &str, machine: &str, claim: &str, script: &str) -> Value {
    let (list, path) = if claim.starts_with("raw") {
        ("volumeDevices", "devicePath")
    } else {
        ("volumeMounts", "mountPath")
    };
    let script = format!("trap exit TERM\n{script}\nsleep infinity & wait");
    let near = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [machine]}]});
    json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": {
        "affinity": {"nodeAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": near}],
        }},
        "hostNetwork": true,
        "terminationGracePeriodSeconds": 5,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        "containers": [{
            "name": "it", "image": "localhost/pause:1", "command": ["bash", "-ec", script],
            list: [{"name": "data", path: "/data"}],
        }],
    }})
}

/// Keeps one such pod running, as `NAME-0`.
pub fn stateful_set(pod: &Value) -> Value {
    let Value::Object(meta) = &pod["metadata"] else { unreachable!("a pod has metadata") };
    json!({"metadata": {"name": meta["name"]}, "spec": {"selector": {"matchLabels": meta["labels"]}, "template": pod}})
}

impl Kubernetes {
    /// `path` is a whole one, or such as `pods/NAME` in the namespace default.
    pub fn send(&self, method: &str, path: &str, body: &Value) -> Result<String> {
        let before = match path.split(['/', '?']).next().unwrap_or_default() {
            "" => "",
            "nodes" | "persistentvolumes" => "/api/v1/",
            "storageclasses" => "/apis/storage.k8s.io/v1/",
            "statefulsets" => "/apis/apps/v1/namespaces/default/",
            "volumesnapshots" => "/apis/snapshot.storage.k8s.io/v1/namespaces/default/",
            "volumesnapshotcontents" => "/apis/snapshot.storage.k8s.io/v1/",
            _ => "/api/v1/namespaces/default/",
        };
        let format = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let mut stream = TcpStream::connect("127.0.0.1:8001")?;
        let body = if body.is_null() { String::new() } else { body.to_string() };
        stream.set_read_timeout(Some(LIMIT))?;
        let head =
            format!("Host: localhost\nContent-Type: application/{format}\nContent-Length: {}", body.len());
        stream.write_all(format!("{method} {before}{path} HTTP/1.0\n{head}\n\n{body}").as_bytes())?;
        let answer = std::io::read_to_string(stream)?;
        let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
        ensure!(head.starts_with("HTTP/1.0 2"), "{method} {path}: {body}");
        Ok(body.into())
    }

    /// One object.
    pub fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.send("GET", path, &Value::Null)?)?)
    }

    /// The objects of a kind.
    pub fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.get(path)?["items"].take())?)
    }

    /// Creates an object.
    pub fn create(&self, path: &str, object: &Value) -> Result<()> {
        self.send("POST", path, object).map(drop)
    }

    /// Merges a change into an object.
    pub fn patch(&self, path: &str, change: &Value) -> Result<()> {
        self.send("PATCH", path, change).map(drop)
    }

    /// Deletes objects, and waits until they are gone.
    pub fn delete(&self, paths: &[&str]) -> Result<()> {
        paths.iter().try_for_each(|path| self.send("DELETE", path, &Value::Null).map(drop))?;
        paths.iter().try_for_each(|path| self.until_gone(path))
    }

    /// Waits until an object does not exist.
    pub fn until_gone(&self, path: &str) -> Result<()> {
        self.until(&format!("the end of {path}"), || {
            Ok(self.get(path).is_err_and(|why| why.to_string().contains("NotFound")))
        })
    }

    /// Creates a StorageClass that binds at once.
    pub fn create_class(&self, name: &str, parameters: &Value) -> Result<()> {
        let class = json!({
            "metadata": {"name": name}, "provisioner": "csi.blkrepl.io", "parameters": parameters,
            "allowVolumeExpansion": true, "mountOptions": ["noatime"],
        });
        self.create("storageclasses", &class)
    }

    /// What a pod has printed.
    pub fn log(&self, pod: &str) -> Result<String> {
        self.send("GET", &format!("pods/{pod}/log"), &Value::Null)
    }

    /// Waits until a pod has printed a text.
    pub fn until_said(&self, pod: &str, text: &str) -> Result<()> {
        self.until(&format!("'{text}' from {pod}"), || {
            let log = self.log(pod)?;
            ensure!(log.contains(text), "it says: {}", crate::proc::tail(&log));
            Ok(true)
        })
    }

    /// The machine of a pod.
    pub fn machine_of(&self, pod: &str) -> Result<String> {
        Ok(self.get(&format!("pods/{pod}"))?["spec"]["nodeName"]
            .as_str()
            .context("it has no machine")?
            .into())
    }

    /// Waits for an Event of the driver about an object.
    pub fn until_event(&self, name: &str, text: &str) -> Result<()> {
        self.until(&format!("the Event '{text}' of {name}"), || {
            let all =
                self.list(&format!("events?fieldSelector=involvedObject.name={name},source=csi.blkrepl.io"))?;
            let said = Vec::from_iter(all.iter().filter_map(|event| event["message"].as_str()));
            ensure!(said.iter().any(|it| it.contains(text)), "there are {said:?}");
            Ok(true)
        })
    }

    /// Runs a command of blkrepl with `--json` on a machine's node.
    pub fn blkrepl(&self, machine: &str, line: &str) -> Result<Value> {
        let sockets = "$(ls -td /var/lib/kubelet/pods/*/volumes/*/sockets | head -n 1)";
        let said = self.on(
            machine,
            &format!("cd {sockets}; {} --json --admin admin.sock {line}", super::blkrepl()?.display()),
        )?;
        Ok(serde_json::from_str(&said)?)
    }

    /// Waits until all nodes and hosts take part, all replicas are in sync, and no machine has a taint.
    pub fn until_whole(&self) -> Result<()> {
        self.until("a whole cluster", || {
            let status = self.blkrepl("m1", "status")?;
            let machines = self.list("nodes")?;
            let all = |kind: &str| status[kind].as_array().into_iter().flatten();
            ensure!(
                all("nodes").filter(|it| it["reachable"] == true && it["votes"] == true).count()
                    == machines.len().min(3),
                "nodes"
            );
            ensure!(all("hosts").filter(|it| it["silent_s"].is_null()).count() == machines.len(), "hosts");
            ensure!(
                all("volumes").all(|it| it["serving"] == true && it["degraded"] == false),
                "{}",
                status["health"]
            );
            Ok(machines.iter().all(|it| it["spec"]["taints"].is_null()))
        })
    }
}
