//! Carries out a parsed command line and turns the result into output and an exit code.
//!
//! Standard output carries results only; reasons and next steps go to standard error. With `--json`, a refusal is a
//! result, too.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::admin::client::{self, ANSWER_TIMEOUT, AdminClient, AskError};
use crate::admin::events::EventRecord;
use crate::admin::render;
use crate::admin::security::{self, ClientView, TokenView};
use crate::admin::{
    Adoption, Done, Invited, Refusal, RefusalKind, Reply, Request, SettingsChange, StatusView, VolumeView,
};
use crate::cli::{
    AddReplicaArgs, Cli, ClusterCommand, Command, EXIT_DONE, EXIT_FAILED, EventsArgs, InitArgs, JoinArgs,
    LogArgs, NodeCommand, NodeRemoveArgs, NodeReplaceArgs, VolumeCommand,
};
use crate::client::ClientCommand;
use crate::confirm::{self, Care};
use crate::dev::demo;
use crate::map::MappedArgs;
use crate::node::init;
use crate::node::passed::Passed;
use crate::node::setup::{self, Site};
use crate::node::target;
use crate::notify::args::NotifyCommand;
use crate::notify::view::{self, ChannelView};
use crate::process::errors::with_next_step;
use crate::process::log::{self, levels::LevelsView};
use crate::{bench, config, dev, diagnose, map, node, service, supervise};

/// Between two steps of a change: at first, and in the end.
const STEP_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Runs the command, with the sockets that a service manager passed, of which only a node makes use.
/// 0 done, 1 refused or failed (2, wrong usage, is clap's).
pub fn main(cli: Cli, passed: Result<Vec<Passed>, String>) -> ExitCode {
    match dispatch(&cli, passed) {
        Ok(()) => ExitCode::from(EXIT_DONE),
        Err(error) if is_broken_pipe(&error) => ExitCode::from(EXIT_DONE),
        Err(error) => {
            if let Some(crate::check::NotOk(code)) = error.downcast_ref() {
                return ExitCode::from(*code);
            }
            if let Some(refusal) = error.downcast_ref::<Refusal>().filter(|_| cli.json) {
                // The reason is on standard error, too.
                let _unread = print(&cli, &Reply::from(refusal.clone()), String::new);
            }
            eprintln!("blkrepl: {}", with_next_step(&error));
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// The reader of our output went away (`| head`): nothing failed.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
}

fn dispatch(cli: &Cli, passed: Result<Vec<Passed>, String>) -> anyhow::Result<()> {
    match &cli.command {
        Command::Serve(args) => {
            log::set_up("info");
            node::run(config::load(&args.config)?, passed.map_err(anyhow::Error::msg)?)
        }
        Command::Init(args) => init_node(cli, args),
        Command::Join(args) => join_node(cli, args),
        Command::Uninit(args) => {
            let config = config::load(&args.config)?;
            let text = node::uninit::uninit(&config, args.force)?;
            print(cli, &json!({"node": config.name, "text": text}), || text.clone())
        }
        Command::Dev(args) => {
            log::set_up("warn");
            dev::run(args)
        }
        Command::Demo(args) => {
            log::set_up("warn");
            demo::run(args, cli.json)
        }
        Command::Bench(args) => {
            let report = bench::run(args)?;
            print(cli, &bench::json(&args.uri, &report), || bench::table(&report))
        }
        Command::Status(args) if args.watch => {
            crate::watch::run(&cli.admin_socket(), args.interval, cli.json)
        }
        Command::Status(_) => {
            let view = ask_status(cli)?;
            print(cli, &view, || render::status(&view))
        }
        Command::Volume(command) => volume(cli, command),
        Command::Promote(args) => change(
            cli,
            &Request::Promote {
                volume: args.volume.clone(),
                force: args.force,
                discard_inconsistent: args.discard_inconsistent,
            },
        ),
        Command::Demote(args) => change(cli, &Request::Demote { volume: args.volume.clone() }),
        Command::Move(args) => {
            change(cli, &Request::Move { volume: args.volume.clone(), to: args.to.clone() })
        }
        Command::Detach(args) => {
            change(cli, &Request::Detach { volume: args.volume.clone(), client: args.client.clone() })
        }
        Command::Map(args) => {
            log::set_up("info");
            map::map(args)
        }
        Command::Unmap(args) => {
            log::set_up("warn");
            let done = map::unmap(args)?;
            print(cli, &done, || done.text.clone())
        }
        Command::Mapped(MappedArgs { volume_of: Some(name) }) => {
            let volume = map::volume_of(name)?;
            print(cli, &json!({"volume": volume}), || volume.clone())
        }
        Command::Mapped(MappedArgs { volume_of: None }) => {
            let all = map::mapped()?;
            print(cli, &all, || map::table(&all))
        }
        Command::Node(command) => node_command(cli, command),
        Command::Secure(args) if args.rotate => change(cli, &Request::Rotate { force: args.force }),
        Command::Secure(args) if args.local_users => change(cli, &Request::CheckLocalUsers {}),
        Command::Secure(_) => change(cli, &Request::Secure {}),
        Command::Client(command) => client_command(cli, command),
        Command::Service(command) => {
            let (value, text) = service::run(&cli.admin_socket(), command)?;
            print(cli, &value, || text)
        }
        Command::Supervise { dir } => {
            log::set_up("info");
            supervise::run(dir)
        }
        Command::Notify(command) => notify(cli, command),
        Command::Check(args) => Ok(crate::check::run(cli, args)?),
        Command::Events(args) => events(cli, args),
        Command::Log(args) => log_levels(cli, args),
        Command::Why(args) => show(cli, diagnose::why(&cli.admin_socket(), args)?),
        Command::Doctor(args) => show(cli, diagnose::doctor(&cli.admin_socket(), args)?),
        Command::Config(command) => show(cli, diagnose::config(command)?),
        Command::Cluster(ClusterCommand::Recover(args)) => {
            log::set_up("warn");
            let report = init::recover(&config::load(&args.config)?, args.force, args.rolled_back)?;
            print(cli, &report, || report.text.clone())
        }
        Command::Help(command) => crate::help::run(command),
    }
}

/// Prints a diagnosis, and fails if that has found a problem.
fn show(cli: &Cli, told: diagnose::Told<impl Serialize>) -> anyhow::Result<()> {
    print(cli, &told.value, || told.text)?;
    told.failure.map_or(Ok(()), |text| Err(anyhow::Error::msg(text)))
}

fn init_node(cli: &Cli, args: &InitArgs) -> anyhow::Result<()> {
    let file = args.config.as_deref().unwrap_or(Path::new(map::CONFIG_DEFAULT));
    if let Some(listen) = &args.listen {
        let site = Site {
            listen,
            advertise: args.advertise.as_deref(),
            config: file,
            dir: &args.dir,
            insecure: args.insecure,
        };
        let made = setup::alone(&site, args.name.as_deref())?;
        return print(cli, &made, || made.text.clone());
    }
    let config = config::load(file)?;
    anyhow::ensure!(
        config.has_list,
        "{} has no [[cluster]] list: its node was set up by `init --listen` or `join`. If its store is lost, type \
         `blkrepl node rejoin {}` on another node",
        file.display(),
        config.name
    );
    let store = init::create(&config)?;
    let text = format!("initialised {} in {}", config.name, config.dir.display());
    print(cli, &json!({"node": config.name, "dir": config.dir, "store": store}), || text)
}

fn join_node(cli: &Cli, args: &JoinArgs) -> anyhow::Result<()> {
    log::set_up("warn");
    let token = args.token.clone().map_or_else(|| setup::token_in(args.token_file.as_deref()), Ok)?;
    let (listen, advertise) = (args.listen.as_deref().unwrap_or_default(), args.advertise.as_deref());
    let site = Site { listen, advertise, config: &args.config, dir: &args.dir, insecure: args.insecure };
    let wrong = |text| clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, text).exit();
    let made = match token.rejoins {
        Some(starts) => setup::rejoin(&token, starts, &site, args.compare)?,
        None if args.listen.is_none() => wrong("a new node needs its address: --listen <ADDRESS>\n"),
        None if args.compare => wrong("--compare is for a token of `blkrepl node rejoin`\n"),
        None => setup::join(&token, &site)?,
    };
    print(cli, &made, || made.text.clone())
}

fn node_command(cli: &Cli, command: &NodeCommand) -> anyhow::Result<()> {
    match command {
        NodeCommand::List => {
            let view = ask_status(cli)?;
            print(cli, &view.nodes, || render::nodes(&view.nodes))
        }
        NodeCommand::Add(args) => {
            let valid_s = args.valid.map(|time| time.as_secs());
            let (node, witness, vote_only) = (args.node.clone(), args.witness, args.vote_only);
            let invited: Invited = ask(cli, &Request::NodeAdd { node, witness, vote_only, valid_s })?;
            print(cli, &invited, || invited.token.clone())
        }
        NodeCommand::Rejoin(args) => {
            let valid_s = args.valid.map(|time| time.as_secs());
            let invited: Invited = ask(cli, &Request::NodeRejoin { node: args.node.clone(), valid_s })?;
            print(cli, &invited, || invited.token.clone())
        }
        NodeCommand::Tokens => {
            let tokens: Vec<TokenView> = ask(cli, &Request::Tokens {})?;
            print(cli, &tokens, || security::tokens(&tokens))
        }
        NodeCommand::Revoke(args) => change(cli, &Request::TokenRevoke { node: args.node.clone() }),
        NodeCommand::Remove(args) => {
            let NodeRemoveArgs { lost, discard_differing, dry_run, .. } = *args;
            change(cli, &Request::NodeRemove { node: args.node.clone(), lost, discard_differing, dry_run })
        }
        NodeCommand::Replace(args) => {
            let NodeReplaceArgs { lost, discard_differing, as_file, .. } = *args;
            let (node, by) = (args.node.clone(), args.by.clone());
            change(cli, &Request::NodeReplace { node, by, lost, discard_differing, as_file })
        }
        NodeCommand::Drain(args) => change(cli, &Request::NodeDrain { node: args.node.clone() }),
        NodeCommand::Undrain(args) => change(cli, &Request::NodeUndrain { node: args.node.clone() }),
    }
}

fn client_command(cli: &Cli, command: &ClientCommand) -> anyhow::Result<()> {
    match command {
        ClientCommand::Add(args) => {
            let added = crate::client::add(&cli.admin_socket(), args)?;
            print(cli, &added, || added.text.clone())
        }
        ClientCommand::List => {
            let clients: Vec<ClientView> = ask(cli, &Request::Clients {})?;
            print(cli, &clients, || security::list(&clients))
        }
        ClientCommand::Remove { client } => change(cli, &Request::ClientRemove { client: client.clone() }),
    }
}

fn volume(cli: &Cli, command: &VolumeCommand) -> anyhow::Result<()> {
    match command {
        VolumeCommand::Create(args) => create(cli, args),
        VolumeCommand::Set(args) => {
            let wanted = SettingsChange {
                peer_timeout_ms: args.peer_timeout,
                disk_timeout_ms: args.disk_timeout,
                intent_regions_max: args.intent_regions,
                resync_window_bytes: args.resync_window,
                resync_latency_ms: args.resync_latency,
            };
            if wanted == SettingsChange::default() && args.sharing.is_none() && args.allow.is_none() {
                let text = "name at least one setting to change; see `blkrepl volume set --help`";
                return Err(RefusalKind::Invalid.with(text).into());
            }
            let (volume, sharing, allow) = (args.volume.clone(), args.sharing, args.allow.clone());
            change(cli, &Request::VolumeSet { volume, change: wanted, sharing, allow })
        }
        VolumeCommand::Resize(args) => {
            change(cli, &Request::VolumeResize { volume: args.volume.clone(), size: args.size })
        }
        VolumeCommand::Verify(args) => verify(cli, args),
        VolumeCommand::Rename(args) => {
            change(cli, &Request::VolumeRename { volume: args.volume.clone(), to: args.to.clone() })
        }
        VolumeCommand::Recreate(args) => change(
            cli,
            &Request::VolumeRecreate {
                volume: args.volume.clone(),
                discard_data: args.discard_data,
                compare: args.compare,
                discard_differing: args.discard_differing,
            },
        ),
        VolumeCommand::Release(args) => {
            let (volume, to_drbd) = (args.volume.clone(), args.to_drbd);
            patiently(cli, &args.volume, &Request::VolumeRelease { volume, to_drbd })
        }
        VolumeCommand::On(args) => {
            let volume =
                target::volume_on(&config::load(&args.config)?, &args.device).map_err(anyhow::Error::msg)?;
            print(cli, &json!({"volume": volume}), || volume.clone())
        }
        VolumeCommand::AddReplica(args) => {
            let (volume, on) = (args.volume.clone(), args.on.clone());
            let AddReplicaArgs { overwrite, as_file, copy_differing, .. } = *args;
            change(cli, &Request::ReplicaAdd { volume, on, overwrite, as_file, copy_differing })
        }
        VolumeCommand::RemoveReplica(args) => destroy(cli, args.care, |dry_run| {
            let (volume, on) = (args.volume.clone(), args.on.clone());
            Request::ReplicaRemove { volume, on, discard_differing: args.discard_differing, dry_run }
        }),
        VolumeCommand::Delete(args) => destroy(cli, args.care, |dry_run| Request::VolumeDelete {
            volume: args.volume.clone(),
            lost: args.lost,
            dry_run,
        }),
        VolumeCommand::List => {
            let view = ask_status(cli)?;
            print(cli, &view.volumes, || render::volumes(&view.volumes))
        }
        VolumeCommand::Show(args) => {
            let view = ask_status(cli)?;
            let known: Vec<&str> = view.volumes.iter().map(|v| v.name.as_str()).collect();
            let found: Option<&VolumeView> = view.volumes.iter().find(|v| v.name == args.volume);
            let Some(volume) = found else {
                let known = if known.is_empty() {
                    "none yet (blkrepl volume create)".into()
                } else {
                    known.join(", ")
                };
                let text = format!("no volume is named '{}'; there are: {known}", args.volume);
                return Err(RefusalKind::NotFound.with(text).into());
            };
            print(cli, volume, || render::volume(volume))
        }
    }
}

fn create(cli: &Cli, args: &crate::cli::VolumeCreateArgs) -> anyhow::Result<()> {
    config::check_name(&args.volume).map_err(|why| RefusalKind::Invalid.with(why))?;
    let (volume, replicas, overwrite) = (args.volume.clone(), args.replicas.clone(), args.overwrite.clone());
    let (size, durability, sharing) = (args.size.unwrap_or_default(), args.durability, args.sharing);
    let Some(adopt) = args.adopt.clone() else {
        return change(
            cli,
            &Request::VolumeCreate { volume, size, replicas, durability, sharing, overwrite },
        );
    };
    let disks = args.disk.clone();
    let adoption = Adoption { volume, adopt, disks, size, replicas, durability, sharing, overwrite };
    patiently(cli, &args.volume, &Request::VolumeAdopt(adoption))
}

fn verify(cli: &Cli, args: &crate::verify::VerifyArgs) -> anyhow::Result<()> {
    let outcome = crate::verify::run(&cli.admin_socket(), args)?;
    let printed = print(cli, &outcome.value, || outcome.text);
    outcome.failure.map_or(printed, |why| Err(anyhow::Error::msg(why)))
}

fn notify(cli: &Cli, command: &NotifyCommand) -> anyhow::Result<()> {
    match command {
        NotifyCommand::Set(args) => {
            let settings = args.clone().settings().map_err(|why| RefusalKind::Invalid.with(why))?;
            change(cli, &Request::NotifySet { settings: Box::new(settings) })
        }
        NotifyCommand::Show => {
            let channels: Vec<ChannelView> = ask(cli, &Request::NotifyShow {})?;
            print(cli, &channels, || view::render(&channels))
        }
        NotifyCommand::Off => change(cli, &Request::NotifyOff {}),
        NotifyCommand::Test => change(cli, &Request::NotifyTest {}),
    }
}

fn log_levels(cli: &Cli, args: &LogArgs) -> anyhow::Result<()> {
    let request = Request::Log { levels: args.levels.clone(), for_s: args.time.map(|time| time.as_secs()) };
    let view: LevelsView = ask(cli, &request)?;
    print(cli, &view, || match view.seconds_left.map(Duration::from_secs).map(humantime::format_duration) {
        Some(left) => format!("{} for {left}, then {}", view.levels, view.usual),
        None => view.levels.clone(),
    })
}

fn events(cli: &Cli, args: &EventsArgs) -> anyhow::Result<()> {
    let request = Request::Events { after: args.after, follow: args.follow };
    if !args.follow {
        let all: Vec<EventRecord> = ask(cli, &request)?;
        let text = || all.iter().map(|e| format!("{}\n", render::event(e))).collect::<String>();
        return print(cli, &all, text);
    }
    let mut client = AdminClient::connect(&cli.admin_socket(), ANSWER_TIMEOUT)?;
    client.send(&request)?;
    client.wait_forever()?;
    while let Some(event) = client.receive::<EventRecord>()? {
        let line = if cli.json { serde_json::to_string(&event)? } else { render::event(&event) };
        writeln!(std::io::stdout().lock(), "{line}")?;
    }
    anyhow::bail!("the node ended the stream (it stopped?); run the command again when it is back")
}

fn ask<T: DeserializeOwned>(cli: &Cli, request: &Request) -> Result<T, Refusal> {
    let size = if let Request::VolumeCreate { size, .. } = request { *size } else { 0 };
    // The metadata is made, and then opened.
    Ok(client::ask(&cli.admin_socket(), request, ANSWER_TIMEOUT + client::time_to_create(size) * 2)?)
}

fn ask_status(cli: &Cli) -> Result<StatusView, Refusal> {
    ask(cli, &Request::Status {})
}

/// Has a change made. One that takes several steps is asked for until all are done, and says on standard error how far
/// it is.
fn change(cli: &Cli, request: &Request) -> anyhow::Result<()> {
    let (mut said, mut pause) = (String::new(), STEP_PAUSE.0);
    let (mut first, mut reached) = (None, (None, None));
    loop {
        let done: Done = ask(cli, request)?;
        if !done.again {
            return print(cli, &done, || render::done(&done));
        }
        if done.text != said {
            eprintln!("{}", done.text);
            said = done.text;
        }
        // Only waiting makes the pauses longer: a node with many volumes takes many steps.
        let at = (done.volume, done.epoch);
        pause = if at == reached { (pause * 2).min(STEP_PAUSE.1) } else { STEP_PAUSE.0 };
        reached = at;
        std::thread::sleep(pause);
        // Somebody may give the volume's name to another volume.
        if let Some(name) = volume_of_steps(request) {
            let now = ask_status(cli)?.volumes.into_iter().find(|volume| volume.name == name);
            let now = now.map(|volume| volume.id);
            if *first.get_or_insert_with(|| now.clone()) != now {
                let text =
                    format!("volume {name} was renamed or deleted meanwhile; see `blkrepl volume list`");
                return Err(RefusalKind::NotFound.with(text).into());
            }
        }
    }
}

/// As [`change`], after a question on a terminal. `request` is told whether it is a dry run.
fn destroy(cli: &Cli, care: Care, request: impl Fn(bool) -> Request) -> anyhow::Result<()> {
    if care.asks() {
        match ask(cli, &request(true)) {
            Ok(Done { size: None, .. }) => {}
            Ok(Done { text, .. }) => confirm::ask(&text)?,
            // The node still runs an earlier release, which knows no dry run.
            Err(refusal) if refusal.text.contains("`dry_run`") => confirm::ask("this deletes data")?,
            Err(refusal) => return Err(refusal.into()),
        }
    }
    change(cli, &request(care.dry_run))
}

/// The volume that a change in steps names. A change of a node names none: its steps go through all of its volumes.
fn volume_of_steps(request: &Request) -> Option<&str> {
    match request {
        Request::ReplicaAdd { volume, .. }
        | Request::ReplicaRemove { volume, .. }
        | Request::VolumeResize { volume, .. } => Some(volume),
        _ => None,
    }
}

/// As [`change`], for what may have to read whole disks. The node's events say how far it is.
fn patiently(cli: &Cli, volume: &str, request: &Request) -> anyhow::Result<()> {
    let before: Vec<EventRecord> = ask(cli, &Request::Events { after: 0, follow: false })?;
    let after = before.last().map_or(0, |event| event.seq);
    let (socket, volume) = (cli.admin_socket(), volume.to_owned());
    // It ends with this process.
    std::thread::spawn(move || tell_comparisons(&socket, &volume, after));
    let done: Done = client::ask_patiently(&cli.admin_socket(), request).map_err(Refusal::from)?;
    print(cli, &done, || render::done(&done))
}

/// Prints to standard error how far two disks are compared. Without it the command works as well.
fn tell_comparisons(socket: &Path, volume: &str, after: u64) -> Result<(), AskError> {
    let mut client = AdminClient::connect(socket, ANSWER_TIMEOUT)?;
    client.send(&Request::Events { after, follow: true })?;
    client.wait_forever()?;
    while let Some(event) = client.receive::<EventRecord>()? {
        if event.kind == "comparing" && event.volume.as_deref() == Some(volume) {
            eprintln!("{}", event.text);
        }
    }
    Ok(())
}

fn print(cli: &Cli, value: &impl Serialize, text: impl FnOnce() -> String) -> anyhow::Result<()> {
    let mut out = if cli.json { serde_json::to_string_pretty(value)? } else { text() };
    if !out.ends_with('\n') {
        out.push('\n');
    }
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(out.as_bytes())?;
    Ok(stdout.flush()?)
}
