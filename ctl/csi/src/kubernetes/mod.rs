//! The API server of Kubernetes, behind blocking calls.

pub(crate) mod admission;
pub(crate) mod events;
pub(crate) mod objects;
pub(crate) mod quantity;

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use kube::api::{Api, ApiResource, DynamicObject};
use kube::runtime::watcher::{self, Event};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_stream::StreamExt;
use tonic::codegen::http;

use self::objects::{Kind, Meta, Object};
use crate::storage::step_taken;
use crate::threads::RUNTIME;

/// Also ends each watch, so that one to a dead API server is soon replaced.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

#[derive(Clone)]
pub(crate) struct Kube {
    client: kube::Client,
    /// That of the chart.
    pub namespace: String,
}

impl Kind {
    fn path(self, namespace: &str, name: &str) -> String {
        let group = if self.group.is_empty() { "/api".into() } else { format!("/apis/{}", self.group) };
        let namespace = if namespace.is_empty() { String::new() } else { format!("/namespaces/{namespace}") };
        format!("{group}/v1{namespace}/{}/{name}", self.plural).trim_end_matches('/').into()
    }

    pub(crate) fn api_version(self) -> String {
        format!("{}/v1", self.group).trim_start_matches('/').into()
    }
}

/// The API server has refused a request, with this HTTP status.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
struct Refused(u16, String);

/// True if the object has changed or vanished since it was read. The next look at it settles that.
pub(crate) fn is_overtaken(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Refused(404 | 409, _)))
}

fn unless_overtaken<T>(result: Result<T>) -> Result<Option<T>> {
    result.map(Some).or_else(|error| if is_overtaken(&error) { Ok(None) } else { Err(error) })
}

impl Kube {
    /// Uses the pod's service account. Sends nothing yet.
    pub(crate) fn new() -> Result<Self> {
        let _inside = RUNTIME.enter();
        let mut config = kube::Config::incluster().context("this command runs only in a pod of the chart")?;
        config.connect_timeout = Some(ANSWER_TIMEOUT / 4);
        config.default_retry = false;
        Ok(Self { namespace: config.default_namespace.clone(), client: config.try_into()? })
    }

    fn send(&self, method: &str, path: &str, body: &Value) -> Result<String> {
        let format = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = http::Request::builder().method(method).uri(path).header("content-type", format);
        let request = request.body(if body.is_null() { Vec::new() } else { body.to_string().into() })?;
        let answer = RUNTIME.block_on(async {
            tokio::time::timeout(ANSWER_TIMEOUT, self.client.request_text(request)).await
        });
        answer.context("the API server does not answer")?.map_err(|error| match error {
            kube::Error::Api(status) => Refused(status.code, status.message).into(),
            other => anyhow!(other).context("cannot reach the API server"),
        })
    }

    fn change(&self, method: &str, path: &str, body: &Value) -> Result<String> {
        self.send(method, path, body).inspect(|_| step_taken(&format!("{method} {path}")))
    }

    pub(crate) fn get<T: Object>(&self, namespace: &str, name: &str) -> Result<Option<T>> {
        // Users write some of these names, and the API server does not check them all.
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        {
            return Ok(None);
        }
        let text = unless_overtaken(self.send("GET", &T::KIND.path(namespace, name), &Value::Null))?;
        Ok(text.map(|text| serde_json::from_str(&text)).transpose()?)
    }

    /// Fails as [overtaken](is_overtaken) unless the API server has exactly this version of an object.
    pub(crate) fn check_current<T: Object>(&self, object: &T) -> Result<()> {
        let old = object.meta();
        let now = self.get::<T>(&old.namespace, &old.name)?;
        let is_same = now.is_some_and(|now| {
            (&now.meta().uid, &now.meta().resource_version) == (&old.uid, &old.resource_version)
        });
        is_same.then_some(()).ok_or_else(|| Refused(409, format!("{} has changed", old.name)).into())
    }

    /// The objects of all namespaces that a field selector selects.
    pub(crate) fn list<T: Object>(&self, fields: &str) -> Result<Vec<T>> {
        #[derive(Deserialize)]
        struct List<T> {
            items: Vec<T>,
        }
        let path = format!("{}?fieldSelector={fields}", T::KIND.path("", ""));
        Ok(serde_json::from_str::<List<T>>(&self.send("GET", &path, &Value::Null)?)?.items)
    }

    /// `None` if the name is taken.
    pub(crate) fn create<T: Object>(&self, namespace: &str, object: &Value) -> Result<Option<T>> {
        let text = unless_overtaken(self.change("POST", &T::KIND.path(namespace, ""), object))?;
        Ok(text.map(|text| serde_json::from_str(&text)).transpose()?)
    }

    /// Merges `change` into an object or its subresource `part`, unless the object has changed.
    pub(crate) fn patch<T: Object>(&self, object: &T, part: &str, mut change: Value) -> Result<T> {
        let Meta { namespace, name, resource_version, .. } = object.meta();
        change["metadata"]["resourceVersion"] = json!(resource_version);
        Ok(serde_json::from_str(&self.change("PATCH", &(T::KIND.path(namespace, name) + part), &change)?)?)
    }

    pub(crate) fn set_finalizer<T: Object>(&self, object: &T, finalizer: &str, is_set: bool) -> Result<T> {
        let others = object.meta().finalizers.iter().map(String::as_str).filter(|it| *it != finalizer);
        let all = Vec::from_iter(others.chain(is_set.then_some(finalizer)));
        self.patch(object, "", json!({"metadata": {"finalizers": all}}))
    }

    /// Deletes this very object, without waiting for its kubelet.
    pub(crate) fn delete<T: Object>(&self, object: &T) -> Result<()> {
        let Meta { namespace, name, uid, .. } = object.meta();
        let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
        unless_overtaken(self.change("DELETE", &T::KIND.path(namespace, name), &options)).map(drop)
    }

    /// Ends a pod in the ordinary way, which respects its disruption budget.
    pub(crate) fn evict(&self, pod: &objects::Pod) -> Result<()> {
        let Meta { namespace, name, uid, .. } = pod.meta();
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name},
            "deleteOptions": {"preconditions": {"uid": uid}},
        });
        self.change("POST", &(objects::Pod::KIND.path(namespace, name) + "/eviction"), &eviction).map(drop)
    }

    /// Tells of all objects of a kind, and then of their changes, in the background. After any error it begins with
    /// `Init` again, because a restored etcd would never reach the version that the watch waits for.
    pub(crate) fn watch(&self, kind: Kind, mut tell: Box<dyn FnMut(Event<DynamicObject>) + Send>) {
        let group = kind.group.into();
        let plural = kind.plural.into();
        let api_version = kind.api_version();
        let resource =
            ApiResource { group, version: "v1".into(), api_version, kind: kind.name.into(), plural };
        let api = Api::<DynamicObject>::all_with(self.client.clone(), &resource);
        let config = watcher::Config::default().page_size(100).timeout(ANSWER_TIMEOUT.as_secs() as u32);
        RUNTIME.spawn(async move {
            let mut pause = RETRY_INTERVAL.0;
            loop {
                let mut events = std::pin::pin!(watcher::watcher(api.clone(), config.clone()));
                while let Some(event) = events.next().await {
                    match event {
                        Ok(event) => {
                            pause = if matches!(event, Event::InitDone) { RETRY_INTERVAL.0 } else { pause };
                            tell(event);
                        }
                        // A cluster need not have the kinds of snapshots.
                        Err(watcher::Error::InitialListFailed(kube::Error::Api(why))) if why.code == 404 => {
                            break;
                        }
                        Err(error) => {
                            tracing::warn!("cannot watch {}: {error}", kind.plural);
                            break;
                        }
                    }
                }
                tell(Event::Init);
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY_INTERVAL.1);
            }
        });
    }
}
