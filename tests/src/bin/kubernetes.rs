//! `kubernetes BLKREPL_CSI [MACHINES]`: the tests' Kubernetes, to try things by hand. It prints how to get a shell
//! for it, and takes orders from its standard input, until that ends.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use blkrepl_tests::kubernetes::{Kubernetes, number, script};

const ORDERS: &str = "orders: kill m1, boot m1, cut m1, heal, on m1 COMMAND";

fn main() -> Result<()> {
    let driver = std::env::args().nth(1).context("usage: kubernetes BLKREPL_CSI [MACHINES]")?;
    let machines = std::env::args().nth(2).map_or(Ok(3), |count| count.parse())?;
    let mut cluster = Kubernetes::start(&Path::new(&driver).canonicalize()?, machines)?;
    let pid = std::process::id();
    let variables = cluster.sh("echo DIR=$DIR API=$API")?;
    println!(
        "{variables} nsenter --net --target {pid} bash --rcfile {}\n{ORDERS}",
        script("shell.sh").display()
    );
    for line in std::io::stdin().lines() {
        let result = match Vec::from_iter(line?.splitn(3, ' '))[..] {
            ["heal"] => cluster.bridge.heal(),
            [_, machine, ..] if (1..=machines).all(|at| machine != format!("m{at}")) => Err(anyhow!(ORDERS)),
            ["kill", machine] => cluster.kill(machine),
            ["boot", machine] if cluster.pid(machine).is_err() => cluster.boot(machine),
            ["cut", machine] => cluster.bridge.cut(number(machine)),
            ["on", machine, command] => cluster.on(machine, command).map(|said| println!("{said}")),
            _ => Err(anyhow!(ORDERS)),
        };
        println!("{}", result.map_or_else(|why| format!("{why:#}\nfailed"), |()| "done".into()));
    }
    cluster.check_sysctls()
}
