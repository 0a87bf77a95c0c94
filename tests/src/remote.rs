//! A client with a role, written from docs/reference/roles.md.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use anyhow::{Result, ensure};
use blkrepl_tls::{Expect, Identity, Purpose, TlsStream};
use serde_json::Value;

use crate::cluster::COMMAND_LIMIT;
use crate::fleet::Fleet;
use crate::proc::Finished;

/// Adds a client, whose folder is `fleet.home(name)`.
pub fn add(fleet: &Fleet, name: &str, role: &str) -> Result<()> {
    fleet
        .json("n1", &format!("client add {name} --role {role} --dir {}", fleet.home(name).display()))
        .map(drop)
}

/// Types a command as that client.
pub fn typed(fleet: &Fleet, name: &str, line: &str) -> Result<Finished> {
    fleet.run(&Vec::from_iter(
        ["--admin", &fleet.home(name).to_string_lossy()].into_iter().chain(line.split(' ')),
    ))
}

/// A connection to a node's control port.
pub struct Remote(BufReader<TlsStream<TcpStream>>);

impl Remote {
    /// Connects as a client.
    pub fn connect(fleet: &Fleet, node: &str, client: &str) -> Result<Self> {
        let socket = TcpStream::connect((fleet.address(node), 7100))?;
        let identity = Identity::from_dir(&fleet.home(client))?;
        socket.set_read_timeout(Some(COMMAND_LIMIT)).and(socket.set_nodelay(true))?;
        Ok(Self(BufReader::new(blkrepl_tls::connect_blocking(
            socket,
            &identity,
            Purpose::Plain,
            Expect::Host("blkrepl"),
        )?)))
    }

    /// Sends a request, and returns the whole reply.
    pub fn ask(&mut self, request: Value) -> Result<Value> {
        self.send(request)?;
        self.reply()
    }

    /// Sends a request.
    pub fn send(&mut self, mut request: Value) -> Result<()> {
        request["kinds"] = true.into();
        self.0.get_mut().write_all(format!("{request}\n").as_bytes())?;
        Ok(self.0.get_mut().flush()?)
    }

    /// The result of a request that has to succeed.
    pub fn must(&mut self, request: Value) -> Result<Value> {
        let mut reply = self.ask(request)?;
        ensure!(reply["error"].is_null(), "{reply}");
        Ok(reply["ok"].take())
    }

    /// The next reply; `null` at the end of the connection.
    pub fn reply(&mut self) -> Result<Value> {
        let mut line = String::new();
        Ok(if self.0.read_line(&mut line)? == 0 { Value::Null } else { serde_json::from_str(&line)? })
    }
}
