//! Which of its two addresses another node is reached at; see docs/internals/decisions/second-path.md.
//!
//! A *route* is the pair of paths from this node to one listener of a node that has a second address. A listener
//! without a route is always reached at its only address.
//!
//! ```text
//! probe    asks both paths of each route whether they work, and publishes the routes
//! judge    decides from the answers which path is used
//! stream   ends a control connection when its path is given up
//! ```

mod judge;
pub mod probe;
pub(crate) mod stream;

use std::collections::BTreeMap;

use blkrepl_api::paths::{Carries, PathState, RouteView};
use blkrepl_cluster::NodeAddrs;
use blkrepl_core::types::NodeId;
use blkrepl_host::config::address::host_of;
use tokio::sync::watch;

type Routes = BTreeMap<(NodeId, Carries), RouteView>;

/// This node's routes. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Paths(watch::Sender<Routes>);

/// The address at which a listener is reached at one moment.
#[derive(Clone, Debug)]
pub struct Chosen {
    paths: Paths,
    listener: (NodeId, Carries),
    preferred: String,
    /// The address to connect to.
    pub address: String,
}

impl Paths {
    /// Chooses the path to the listener of `node` whose preferred address is `preferred`.
    pub fn choose(&self, node: NodeId, carries: Carries, preferred: &str) -> Chosen {
        let listener = (node, carries);
        let address = in_use(&self.0.borrow(), listener, preferred).to_owned();
        Chosen { paths: self.clone(), listener, preferred: preferred.to_owned(), address }
    }

    /// The NBD address of a node: its own, unless the control plane finds the path to that host down.
    pub fn nbd_address(&self, node: NodeId, addrs: &NodeAddrs) -> String {
        let nbd = &addrs.nbd;
        let routes = self.0.borrow();
        let is_dead = routes.get(&(node, Carries::Control)).is_some_and(|route| {
            let unused = route.paths()[usize::from(!route.uses_fallback)];
            let is_out = matches!(unused.state, PathState::Down | PathState::Returning);
            is_out && host_of(&unused.address) == host_of(nbd)
        });
        match addrs.other(nbd) {
            Some(other) if is_dead => other,
            _ => nbd.clone(),
        }
    }

    /// The routes, for `status`.
    pub fn views(&self) -> Vec<RouteView> {
        self.0.borrow().values().cloned().collect()
    }
}

fn in_use<'a>(routes: &'a Routes, listener: (NodeId, Carries), preferred: &'a str) -> &'a str {
    let route = routes.get(&listener).filter(|route| route.preferred.address == preferred);
    route.map_or(preferred, RouteView::in_use)
}

impl Chosen {
    /// True if new connections take another path by now.
    pub(crate) fn is_outdated(&self) -> bool {
        in_use(&self.paths.0.borrow(), self.listener, &self.preferred) != self.address
    }

    /// Waits until new connections take another path.
    pub(crate) async fn outdated(&self) {
        self.until(|routes| in_use(routes, self.listener, &self.preferred) != self.address).await;
    }

    /// Waits until this path is down, and the other one works.
    async fn down(&self) {
        self.until(|routes| {
            let mut paths = routes.get(&self.listener).into_iter().flat_map(RouteView::paths);
            paths.any(|path| path.address == self.address && path.state == PathState::Down)
        })
        .await;
    }

    async fn until(&self, holds: impl FnMut(&Routes) -> bool) {
        let _sender_is_here = self.paths.0.subscribe().wait_for(holds).await.is_ok();
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_api::paths::PathView;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::stream::OnPath;
    use super::*;

    const NODE: NodeId = NodeId(2);
    const FIRST: &str = "10.0.0.2:7100";

    fn set(paths: &Paths, [preferred, fallback]: [PathState; 2], uses_fallback: bool) {
        let route = RouteView {
            to: "n2".into(),
            carries: Carries::Control,
            preferred: PathView { address: FIRST.into(), state: preferred },
            fallback: PathView { address: "10.1.0.2:7100".into(), state: fallback },
            uses_fallback,
        };
        paths.0.send_replace([((NODE, Carries::Control), route)].into());
    }

    #[test]
    fn a_service_reaches_the_primary_over_the_path_that_works() {
        use PathState::{Down, Returning, Silent, Up};
        let paths = Paths::default();
        let nbd = "10.0.0.2:10809".into();
        let second = "10.1.0.2".into();
        let addrs = NodeAddrs { control: FIRST.into(), peer: String::new(), nbd, second };
        assert_eq!(paths.nbd_address(NODE, &addrs), "10.0.0.2:10809");
        for (states, network) in [
            ([Up, Up], 0),
            ([Down, Up], 1),
            ([Returning, Up], 1),
            ([Returning, Down], 0),
            ([Up, Down], 0),
            ([Silent, Silent], 0),
        ] {
            set(&paths, states, network == 1);
            assert_eq!(paths.nbd_address(NODE, &addrs), format!("10.{network}.0.2:10809"), "{states:?}");
        }
    }

    #[tokio::test]
    async fn a_call_outlasts_the_return_to_the_preferred_path_and_not_the_end_of_its_own() {
        let paths = Paths::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = async || {
            let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let chosen = paths.choose(NODE, Carries::Control, FIRST);
            (OnPath::new(near, |near| near, chosen), listener.accept().await.unwrap().0)
        };
        let (mut near, _far) = connect().await;
        near.write_u8(1).await.unwrap();
        let cut = async { set(&paths, [PathState::Down, PathState::Up], true) };
        tokio::join!(near.read_u8(), cut).0.unwrap_err();

        let (mut near, mut far) = connect().await;
        near.write_u8(1).await.unwrap();
        set(&paths, [PathState::Up, PathState::Up], false);
        assert_eq!(tokio::join!(near.read_u8(), far.write_u8(2)).0.unwrap(), 2);
        near.write_u8(3).await.expect_err("the next call needs a new connection");
    }
}
