//! Reaches a node from another machine: the lines of the admin socket, over TLS on the control port.
//!
//! The folder of a client with a role takes the place of the socket's path. `FOLDER/NODE` asks one certain node.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::Duration;

use blkrepl_cluster::ClusterState;
use blkrepl_tls::text::{self, Encoding};
use blkrepl_tls::{ANY_NODE, CLIENT_CERT, Expect, Identity, Purpose, TlsStream};
use rustix::net::sockopt;

use crate::request::Greeting;
use crate::{Refusal, RefusalKind, Reply};

/// The file of a client's folder that has a line with the name and the control address of each node.
pub const NODES_FILE: &str = "nodes";
/// How long a node may take for each step up to its greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// If a node has not greeted after this time, the next one is tried beside it.
const NEXT_DELAY: Duration = Duration::from_millis(500);
const GREETING_BYTES_MAX: u64 = 64 << 10;

pub(crate) type Stream = TlsStream<TcpStream>;

/// For each folder, the node that has answered last. So the steps of one command go to one node.
static LAST: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());
/// For each folder that cannot be written, the nodes that its file lacks.
static UNSAVED: Mutex<BTreeMap<PathBuf, BTreeMap<String, String>>> = Mutex::new(BTreeMap::new());

/// A client's folder, as `--admin` names it.
#[derive(Clone, Copy, Debug)]
pub struct Folder<'a> {
    /// The directory.
    pub dir: &'a Path,
    /// The node to ask; `None`: any.
    pub node: Option<&'a str>,
}

impl<'a> Folder<'a> {
    /// `None` if `admin` is the path of a socket.
    #[must_use]
    pub fn of(admin: &'a Path) -> Option<Self> {
        let is_folder = |dir: &&Path| dir.join(CLIENT_CERT).exists();
        if is_folder(&admin) {
            return Some(Self { dir: admin, node: None });
        }
        if admin.exists() {
            return None;
        }
        let dir = admin.parent().filter(is_folder)?;
        Some(Self { dir, node: Some(admin.file_name()?.to_str()?) })
    }

    /// Connects to a node that has a quorum, or else to any node that answers.
    pub(crate) fn connect(self) -> Result<Stream, Refusal> {
        let mut nodes = self.nodes()?;
        let last = || LAST.lock().unwrap_or_else(PoisonError::into_inner);
        let identity = Identity::from_dir(self.dir).map_err(Refusal::invalid)?;
        let preferred = last().get(self.dir).cloned();
        nodes.sort_by_key(|(name, _)| preferred.as_ref() != Some(name));
        let (tell, told) = mpsc::channel();
        // A try begins only when the loop below asks for another result.
        let tries = nodes.into_iter().filter_map(|(name, address)| {
            let tell = tell.clone();
            let identity = identity.clone();
            std::thread::spawn(move || tell.send(greet(&name, &address, &identity)).is_ok());
            told.recv_timeout(NEXT_DELAY).ok()
        });
        let mut results = Vec::new();
        let mut take = |result: Result<(Stream, Greeting), Refusal>| {
            results.push(result);
            matches!(results.last(), Some(Ok((_, Greeting { has_quorum: true, .. }))))
        };
        if !{ tries }.any(&mut take) {
            drop(tell);
            let _has_quorum = told.iter().any(take);
        }
        let failures = Vec::from_iter(results.iter().filter_map(|result| result.as_ref().err().cloned()));
        let Some((stream, greeting)) = results.into_iter().flatten().next_back() else {
            let texts = Vec::from_iter(failures.iter().map(|why| why.text.as_str())).join("; ");
            let file = self.dir.join(NODES_FILE);
            let text = format!(
                "no node answers ({texts}); check the firewall, and the addresses in {}",
                file.display()
            );
            let denial = failures.into_iter().find(|why| why.kind == RefusalKind::Denied);
            return Err(denial.unwrap_or_else(|| RefusalKind::Unreachable.with(text)));
        };
        let _may_be_read_only = self.learn(greeting.nodes);
        last().insert(self.dir.into(), greeting.node);
        Ok(stream)
    }

    /// The names and addresses of the nodes that may be asked.
    fn nodes(self) -> Result<Vec<(String, String)>, Refusal> {
        let file = self.dir.join(NODES_FILE);
        let wrong = |why: String| Refusal::invalid(format!("{}: {why}", file.display()));
        let text = text::read_file(&file)
            .map_err(|error| wrong(format!("{error}; `blkrepl client add --role` writes this file")))?;
        let mut nodes = Vec::new();
        for (at, line) in text.lines().enumerate() {
            match Vec::from_iter(line.split_whitespace().take_while(|word| !word.starts_with('#')))[..] {
                [] => {}
                [name, address] => nodes.push((name.to_owned(), address.to_owned())),
                _ => return Err(wrong(format!("write line {} like `n1 10.0.0.1:7100`", at + 1))),
            }
        }
        let unsaved = UNSAVED.lock().unwrap_or_else(PoisonError::into_inner).get(self.dir).cloned();
        let mut unsaved = unsaved.unwrap_or_default();
        nodes.iter().for_each(|(name, _)| drop(unsaved.remove(name)));
        nodes.extend(unsaved);
        nodes.retain(|(name, _)| self.node.is_none_or(|wanted| wanted == name));
        if nodes.is_empty() {
            return Err(wrong(format!(
                "a line such as `{} 10.0.0.1:7100` is missing",
                self.node.unwrap_or("n1")
            )));
        }
        Ok(nodes)
    }

    /// Adds the nodes that have joined since the file was written. Its other lines may have been edited, and stay.
    fn learn(self, mut nodes: BTreeMap<String, String>) -> io::Result<()> {
        let file = self.dir.join(NODES_FILE);
        let saved = std::fs::read(&file)?;
        text::decode(&saved).split([' ', '\t', '\n', '#']).for_each(|word| drop(nodes.remove(word)));
        if nodes.is_empty() {
            return Ok(());
        }
        let added = Encoding::of(&saved).encode(&format!("\n{}", lines(&nodes)));
        let saved =
            std::fs::File::options().append(true).open(file).and_then(|mut file| file.write_all(&added));
        saved.inspect_err(|_| self.remember(nodes))
    }

    fn remember(self, nodes: BTreeMap<String, String>) {
        UNSAVED.lock().unwrap_or_else(PoisonError::into_inner).insert(self.dir.into(), nodes);
    }
}

/// The control address of each node that takes requests, by name.
#[must_use]
pub fn addresses(state: &ClusterState) -> BTreeMap<String, String> {
    let nodes = state.nodes.values().filter(|node| !state.only_votes(node.id));
    nodes.map(|node| (node.name.clone(), node.addrs.control.clone())).collect()
}

/// The text of a [`NODES_FILE`].
#[must_use]
pub fn lines(nodes: &BTreeMap<String, String>) -> String {
    nodes.iter().map(|(name, address)| format!("{name} {address}\n")).collect()
}

fn greet(name: &str, address: &str, identity: &Identity) -> Result<(Stream, Greeting), Refusal> {
    let failed = |why: String| Refusal::failed(format!("{name} at {address}: {why}"));
    let (stream, reply) = exchange(address, identity).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => failed("no answer in time".into()),
        _ => failed(error.to_string()),
    })?;
    let greeting: Greeting = match reply {
        Reply::Ok(value) => serde_json::from_value(value).map_err(|error| failed(error.to_string()))?,
        Reply::Error(why) => return Err(why.into()),
    };
    if greeting.node != name {
        return Err(failed(format!("{} runs there", greeting.node)));
    }
    Ok((stream, greeting))
}

fn exchange(address: &str, identity: &Identity) -> io::Result<(Stream, Reply)> {
    let mut socket = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in address.to_socket_addrs()? {
        socket = socket.or_else(|_: io::Error| TcpStream::connect_timeout(&address, GREETING_TIMEOUT));
    }
    let socket = socket?;
    socket.set_nodelay(true)?;
    // Without probes, a command that follows events would never notice a dead machine.
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, GREETING_TIMEOUT)?;
    sockopt::set_tcp_keepintvl(&socket, Duration::from_secs(1))?;
    socket.set_read_timeout(Some(GREETING_TIMEOUT))?;
    let mut stream = blkrepl_tls::connect_blocking(socket, identity, Purpose::Plain, Expect::Host(ANY_NODE))?;
    stream.write_all(b"{\"op\":\"hello\",\"kinds\":true}\n").and_then(|()| stream.flush())?;
    let mut line = String::new();
    if BufReader::new((&mut stream).take(GREETING_BYTES_MAX)).read_line(&mut line)? == 0 {
        return Err(io::Error::other("it has closed the connection"));
    }
    Ok((stream, serde_json::from_slice(line.as_bytes())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_nodes_is_read_and_extended_however_it_is_saved() {
        let wide = Encoding::Little.encode("\u{feff}n1 a:1\r\n");
        for saved in [&wide[..], b"n1 a:1 # Z\xfcrich\n"] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join(NODES_FILE), saved).unwrap();
            let folder = Folder { dir: dir.path(), node: None };
            let all =
                BTreeMap::from([("n1", "a:1"), ("n2", "b:1")].map(|(name, at)| (name.into(), at.into())));
            folder.learn(all.clone()).unwrap();
            assert_eq!(folder.nodes(), Ok(Vec::from_iter(all.clone())));
            std::fs::write(dir.path().join(NODES_FILE), saved).unwrap();
            folder.remember(all.clone());
            assert_eq!(folder.nodes(), Ok(Vec::from_iter(all)), "a folder that cannot be written");
        }
    }
}
