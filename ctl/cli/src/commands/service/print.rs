//! Writes a service's description as `service.toml`, which [`super::file`] reads back to the same description.

use std::time::Duration;

use blkrepl_cluster::service::{Probe, ServiceSpec, VolumeUse};
use toml::{Table, Value};

/// Renders a description as TOML. Keys with default values are left out.
pub(crate) fn to_toml(spec: &ServiceSpec) -> String {
    let defaults = keys(&ServiceSpec::default());
    let given = keys(spec).into_iter().filter(|key| !defaults.contains(key));
    given.filter_map(|(key, value)| Some(format!("{key} = {}\n", value?))).collect()
}

pub(super) fn keys(spec: &ServiceSpec) -> Vec<(&'static str, Option<Value>)> {
    // The pattern has no `..`, so that a new field of `ServiceSpec` causes a compile error here.
    let ServiceSpec {
        volumes,
        map,
        via,
        socket_owner,
        addresses,
        interface,
        domain,
        migrate,
        start,
        stop,
        check,
        start_timeout_ms,
        stop_timeout_ms,
        restarts,
        nodes,
        after,
        with,
        every_node,
        snapshot,
    } = spec;
    let mut keys = match &volumes[..] {
        [one] => volume("volume", one).to_vec(),
        several => vec![("volumes", Some(several.iter().map(volume_table).collect::<Vec<_>>().into()))],
    };
    keys.extend([
        ("map", Some((*map).into())),
        ("via", text(&(!via.is_nbd()).then(|| via.to_string()))),
        ("socket_owner", text(socket_owner)),
        ("address", list(addresses)),
        ("interface", text(interface)),
        ("domain", text(domain)),
        ("migrate", text(migrate)),
        ("start", list(start)),
        ("stop", list(stop)),
    ]);
    keys.extend(check.probe.iter().map(|probe| match probe {
        Probe::Exec(what) => ("check.exec", Some(what.as_str().into())),
        Probe::Tcp(what) => ("check.tcp", Some(what.as_str().into())),
        Probe::Http(what) => ("check.http", Some(what.as_str().into())),
        Probe::Unit(what) => ("check.unit", Some(what.as_str().into())),
    }));
    keys.extend([
        ("check.every", time(check.every_ms)),
        ("check.timeout", time(check.timeout_ms)),
        ("check.tries", Some(check.tries.into())),
        ("start_timeout", time(*start_timeout_ms)),
        ("stop_timeout", time(*stop_timeout_ms)),
        ("restarts", Some((*restarts).into())),
        ("nodes", list(nodes)),
        ("after", list(after)),
        ("with", list(with)),
        ("every_node", Some((*every_node).into())),
        ("snapshot.before", text(&snapshot.before)),
        ("snapshot.after", text(&snapshot.after)),
        ("snapshot.timeout", time(snapshot.timeout_ms)),
        ("snapshot.mounts", list(&snapshot.mounts)),
    ]);
    keys
}

fn volume(name: &'static str, used: &VolumeUse) -> [(&'static str, Option<Value>); 3] {
    [(name, Some(used.name.as_str().into())), ("mount", text(&used.mount)), ("options", text(&used.options))]
}

fn volume_table(used: &VolumeUse) -> Table {
    volume("name", used).into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

fn text(text: &Option<String>) -> Option<Value> {
    text.as_deref().map(Value::from)
}

fn list(items: &[impl ToString]) -> Option<Value> {
    Some(items.iter().map(ToString::to_string).collect::<Vec<_>>().into())
}

fn time(ms: u64) -> Option<Value> {
    Some(humantime::format_duration(Duration::from_millis(ms)).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::super::file::parse;
    use super::*;

    #[test]
    fn what_is_printed_is_read_back_as_the_same_description() {
        for text in [
            "volume = 'db'\nmount = '/srv/d b'\noptions = 'noatime'\naddress = ['10.0.0.9/24', 'fd00::9']\n\
             interface = 'eth1'\nstart = ['nginx', \"daemon:echo \\\"a\\\"\\n'''b''' \\u00e4\"]\nstop = 'sync'\n\
             check = { tcp = 'localhost:80', every = 1.5, timeout = '1s', tries = 9 }\n\
             start_timeout = '24h'\nstop_timeout = '1m 1ms'\nrestarts = 0\nnodes = 'a'\nafter = 'b'\nwith = 'c'",
            "volumes = ['a', { name = 'b', mount = '/b' }]\ncheck.exec = 'true'",
            "volume = 'db'\nvia = 'ublk'\nmount = '/srv'",
            "volume = 'vm'\nmap = false\nsocket_owner = 'qemu'\ndomain = 'vm'\nmigrate = 'qemu+ssh://{node}/system'",
            "every_node = true\nstart = ['ocf:heartbeat:Dummy', '''ocf:a:b c d=\"it's so\" e=''']",
            "volume = 'a'\nsnapshot = { before = 'exec:a', after = 'b', timeout = 5, mounts = '/srv' }",
            "start = 'nginx'\ncheck.unit = 'nginx.service'",
            "start = 'nginx'\ncheck.http = 'http://localhost/'",
        ] {
            let spec = parse(text.as_bytes()).unwrap();
            let printed = to_toml(&spec);
            assert_eq!(parse(printed.as_bytes()).unwrap(), spec, "{printed}");
        }
    }

    #[test]
    fn defaults_are_left_out() {
        let spec = parse(b"volume = 'db'\nrestarts = 3\nstop_timeout = 120").unwrap();
        assert_eq!(to_toml(&spec), "volume = \"db\"\nstop_timeout = \"2m\"\n");
    }
}
