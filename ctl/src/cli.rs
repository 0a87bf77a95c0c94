//! The command line: what can be said, and the exit code of each way to end.
//!
//! Parsing only; nothing is carried out here. Wrong usage ends with exit code 2 (clap does that).

use std::collections::BTreeMap;
use std::path::PathBuf;

use blkrepl_engine::control::RESYNC_WINDOW_MAX;
use blkrepl_engine::control::join::Token;
use clap::{Args, Parser, Subcommand};

use crate::admin::security::{Access, parse_grants};
use crate::admin::settings::parse_regions;
use crate::admin::{Durability, NodePath, SharingWord};
use crate::bench::BenchArgs;
use crate::client::ClientCommand;
use crate::confirm::Care;
use crate::dev::{DemoArgs, DevArgs};
use crate::diagnose::{ConfigCommand, DoctorArgs, WhyArgs};
use crate::map::{self, MapArgs, MappedArgs, UnmapArgs};
use crate::node::setup::DIR_DEFAULT;
use crate::notify::args::NotifyCommand;
use crate::process::args::{durability, parse_size_up_to, path};
use crate::process::size::parse_volume_size;
use crate::service::ServiceCommand;
use crate::verify::VerifyArgs;

/// Done.
pub const EXIT_DONE: u8 = 0;
/// Refused or failed; reason and next step are on standard error.
pub const EXIT_FAILED: u8 = 1;
/// Admin socket that is asked when neither `--admin` nor `BLKREPL_ADMIN` says otherwise.
pub const ADMIN_SOCKET_DEFAULT: &str = "/run/blkrepl/admin.sock";

/// Keeps a block device identical on two machines, served over NBD.
#[derive(Debug, Parser)]
#[command(name = "blkrepl", version = crate::version::line(), propagate_version = true)]
pub struct Cli {
    /// Admin socket of the node to ask [default: $BLKREPL_ADMIN, else /run/blkrepl/admin.sock].
    #[arg(long, global = true, value_name = "SOCKET", value_parser = path())]
    pub admin: Option<PathBuf>,
    /// Print JSON (stable, see docs/cli.md) in place of a table.
    #[arg(long, global = true)]
    pub json: bool,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Everything that the binary does.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one node until SIGTERM or SIGINT.
    Serve(ConfigArg),
    /// Set up a node before its first start. With --listen it founds a cluster, otherwise its config file decides.
    Init(InitArgs),
    /// Set up this machine as a node of a cluster, with a token from `blkrepl node add` or `blkrepl node rejoin`.
    Join(JoinArgs),
    /// Undo `init` or `join` on a stopped node that holds no data.
    Uninit(UninitArgs),
    /// Run two data nodes and a witness on loopback until interrupted.
    Dev(DevArgs),
    /// Kill a primary under load and show that nothing is lost.
    Demo(DemoArgs),
    /// Measure an NBD server under load. Jobs that write overwrite what the volume holds.
    Bench(BenchArgs),
    /// Show nodes, volumes and replicas.
    Status(crate::watch::StatusArgs),
    /// Create, show, change and delete volumes.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Make the asked node primary of a volume.
    Promote(PromoteArgs),
    /// Take a volume out of service: no node is its primary until `promote`.
    Demote(VolumeArg),
    /// Move a volume's primary role to another node. No data is lost, and clients see a short pause.
    Move(MoveArgs),
    /// Detach a client host from a volume. Its connections are closed, and another host may attach.
    Detach(DetachArgs),
    /// Map a volume as a block device of this machine. The device follows the primary until `unmap`.
    Map(MapArgs),
    /// Unmap a volume from this machine.
    Unmap(UnmapArgs),
    /// List the volumes that are mapped on this machine.
    Mapped(MappedArgs),
    /// List, add, remove, replace and drain nodes.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Change a cluster without TLS over to it, also under load. Every node has to run.
    Secure(SecureArgs),
    /// Add, list and remove NBD clients that have a certificate.
    #[command(subcommand)]
    Client(ClientCommand),
    /// Run databases, addresses and virtual machines on one node at a time.
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Supervise the services of a node. The node starts this itself.
    #[command(hide = true)]
    Supervise {
        /// Where the node puts its orders.
        dir: PathBuf,
    },
    /// Tell somebody of failures, by mail, webhook or command.
    #[command(subcommand)]
    Notify(NotifyCommand),
    /// Judge the cluster for Nagios and its heirs: one line; exit code 0 ok, 1 warning, 2 critical, 3 unknown.
    Check(crate::check::CheckArgs),
    /// Show the events of the asked node.
    Events(EventsArgs),
    /// Show what the asked node logs, or change that for a while.
    Log(LogArgs),
    /// Explain why a volume is served or not, who may take over, and what happens if a node dies now.
    Why(WhyArgs),
    /// Examine kernel, limits, clocks, disks, network and configs of all nodes, and say what to mend.
    Doctor(DoctorArgs),
    /// Check a node's config file.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Repair a cluster that lost its quorum for good.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Man pages and completions.
    #[command(flatten)]
    Help(crate::help::HelpCommand),
}

/// Names a node's config file.
#[derive(Debug, Args)]
pub struct ConfigArg {
    /// The node's config file.
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub config: PathBuf,
}

/// `blkrepl init`.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct InitArgs {
    /// The node's config file; with --listen it is written [default with --listen: /etc/blkrepl/node.toml].
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub config: Option<PathBuf>,
    /// Address or name at which other machines reach this one.
    #[arg(long, value_name = "ADDRESS")]
    pub listen: Option<String>,
    /// Address or name at which they reach it instead, at the same ports, as behind NAT.
    #[arg(long, value_name = "ADDRESS", requires = "listen")]
    pub advertise: Option<String>,
    /// Name of the node [default: this machine's].
    #[arg(long, requires = "listen")]
    pub name: Option<String>,
    /// The node's directory.
    #[arg(long, value_name = "DIR", requires = "listen", value_parser = path(), default_value = DIR_DEFAULT)]
    pub dir: PathBuf,
    /// Serve NBD clients of other machines also without TLS, whoever they are. Nodes use TLS in any case.
    #[arg(long, requires = "listen")]
    pub insecure: bool,
}

/// `blkrepl join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// What `blkrepl node add` or `blkrepl node rejoin` printed.
    #[arg(required_unless_present = "token_file")]
    pub token: Option<Token>,
    /// Read the token from a file, or with `-` from standard input. Other users can see a command line.
    #[arg(long, value_name = "FILE", value_parser = path(), conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Address or name at which other machines reach this one. A node that rejoins with its config file needs none.
    #[arg(long, value_name = "ADDRESS")]
    pub listen: Option<String>,
    /// Address or name at which they reach it instead, at the same ports, as behind NAT.
    #[arg(long, value_name = "ADDRESS", requires = "listen")]
    pub advertise: Option<String>,
    /// For a node that rejoins: compare each disk or file that has lost its metadata with its volume, and overwrite
    /// what differs.
    #[arg(long)]
    pub compare: bool,
    /// The node's config file, which is written.
    #[arg(long, value_name = "FILE", value_parser = path(), default_value = map::CONFIG_DEFAULT)]
    pub config: PathBuf,
    /// The node's directory.
    #[arg(long, value_name = "DIR", value_parser = path(), default_value = DIR_DEFAULT)]
    pub dir: PathBuf,
    /// Serve NBD clients of other machines also without TLS, whoever they are.
    #[arg(long)]
    pub insecure: bool,
}

/// `blkrepl uninit`.
#[derive(Debug, Args)]
pub struct UninitArgs {
    /// The node's config file, which gets the ending .old.
    #[arg(long, value_name = "FILE", value_parser = path(), default_value = map::CONFIG_DEFAULT)]
    pub config: PathBuf,
    /// Although the node belongs to a cluster with others, as far as it knows.
    #[arg(long)]
    pub force: bool,
}

/// `blkrepl secure`.
#[derive(Debug, Args)]
pub struct SecureArgs {
    /// Also serve only operators and `nbd.local_users` of a node's own machine without a certificate.
    #[arg(long, conflicts_with = "rotate")]
    pub local_users: bool,
    /// Replace the authority of a cluster that has one.
    #[arg(long)]
    pub rotate: bool,
    /// With --rotate: shut out the clients that still have a certificate of the old authority.
    #[arg(long, requires = "rotate")]
    pub force: bool,
}

/// Names a volume.
#[derive(Debug, Args)]
pub struct VolumeArg {
    /// Name of the volume.
    pub volume: String,
}

/// `blkrepl volume ...`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume of zeroes, or of what a disk holds.
    Create(VolumeCreateArgs),
    /// List volumes.
    List,
    /// Show one volume.
    Show(VolumeArg),
    /// Change settings of a volume, also under load. Settings that are not named stay as they are.
    Set(VolumeSetArgs),
    /// Enlarge a volume, also under load. No data is copied.
    Resize(VolumeResizeArgs),
    /// Compare the copies of a volume, also under load, and repair them on request. Exit code 1 if they differ.
    Verify(VerifyArgs),
    /// Rename a volume that is not in use.
    Rename(VolumeRenameArgs),
    /// Recreate this node's lost or refused replica. A resync then copies the volume to it.
    Recreate(VolumeRecreateArgs),
    /// Delete a volume whose replicas are in sync, and give their disks to DRBD.
    Release(VolumeReleaseArgs),
    /// Print the volume whose replica a disk of this machine holds, for the udev rule. Asks no node.
    On(VolumeOnArgs),
    /// Add a replica to a volume, and wait until it is in sync.
    AddReplica(AddReplicaArgs),
    /// Remove a replica from a volume. Another replica has to be in sync.
    RemoveReplica(RemoveReplicaArgs),
    /// Delete a volume that is not in use, with the files of its replicas. Disks keep their content.
    Delete(VolumeDeleteArgs),
}

/// `blkrepl volume delete`.
#[derive(Debug, Args)]
pub struct VolumeDeleteArgs {
    /// Name of the volume.
    pub volume: String,
    /// Confirms that the node with the last good copy is gone for good. Refused while that node answers.
    #[arg(long)]
    pub lost: bool,
    /// Whether it asks first.
    #[command(flatten)]
    pub care: Care,
}

/// `blkrepl volume add-replica`.
#[derive(Debug, Args)]
pub struct AddReplicaArgs {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node.
    #[arg(long, value_name = "NODE")]
    pub on: String,
    /// Overwrite what the node's disk or files hold.
    #[arg(long)]
    pub overwrite: bool,
    /// Make a file in the node's directory, although the volume's other replicas are on disks.
    #[arg(long)]
    pub as_file: bool,
    /// Copy the primary's content although `volume verify` has found that the copies are not equal.
    #[arg(long)]
    pub copy_differing: bool,
}

/// `blkrepl volume remove-replica`.
#[derive(Debug, Args)]
pub struct RemoveReplicaArgs {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node.
    #[arg(long, value_name = "NODE")]
    pub on: String,
    /// Give a copy up although `volume verify` has found that the copies are not equal.
    #[arg(long)]
    pub discard_differing: bool,
    /// Whether it asks first.
    #[command(flatten)]
    pub care: Care,
}

/// `blkrepl volume create`.
#[derive(Debug, Args)]
pub struct VolumeCreateArgs {
    /// Name of the new volume.
    pub volume: String,
    /// Size, such as 512MiB, 1.5TiB, 10GB (thousands) or a number of bytes. With a unit it is rounded up to whole
    /// blocks of 4096 bytes.
    #[arg(long, value_parser = parse_volume_size, required_unless_present = "adopt")]
    pub size: Option<u64>,
    /// Take over a file or disk of this node in place. Its content and size stay.
    #[arg(long, value_name = "NODE:PATH")]
    pub adopt: Option<NodePath>,
    /// File or disk for the replica of another node, if its node.toml names none; may be repeated.
    #[arg(long, value_name = "NODE:PATH", requires = "adopt")]
    pub disk: Vec<NodePath>,
    /// Names of the nodes that hold a replica, separated by commas; the first starts as primary
    /// [default: all data nodes].
    #[arg(long, value_delimiter = ',', value_parser = parse_listed)]
    pub replicas: Vec<String>,
    /// When a write is committed.
    #[arg(long, value_parser = durability(), default_value = "flush")]
    pub durability: Durability,
    /// How many client hosts may be attached at once.
    #[arg(long, value_enum, default_value_t = SharingWord::Exclusive)]
    pub sharing: SharingWord,
    /// Names of nodes whose disk or files may be overwritten; may be repeated. Any other node refuses if they hold
    /// data.
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = parse_listed)]
    pub overwrite: Vec<String>,
}

/// `blkrepl volume set`.
#[derive(Debug, Args)]
pub struct VolumeSetArgs {
    /// Name of the volume.
    pub volume: String,
    /// Latency budget of clients during a resync, in milliseconds. The resync yields when more than one request in a
    /// hundred takes longer [a new volume's: 10].
    #[arg(long, value_name = "MS")]
    pub resync_latency: Option<u64>,
    /// Most bytes of resync copies in flight per target, such as 16MiB [a new volume's: 4MiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_window)]
    pub resync_window: Option<u32>,
    /// Most regions of 1 MiB in the intent map. A write to one more waits until another is cleared. After a crash of
    /// the primary, all of them are compared [a new volume's: all].
    #[arg(long, value_name = "REGIONS", value_parser = parse_regions)]
    pub intent_regions: Option<u32>,
    /// Milliseconds without an answer after which a member leaves the in-sync set [a new volume's: 1000].
    #[arg(long, value_name = "MS")]
    pub peer_timeout: Option<u64>,
    /// Milliseconds that a disk request may take before its replica counts as unhealthy [a new volume's: 30000].
    #[arg(long, value_name = "MS")]
    pub disk_timeout: Option<u64>,
    /// How many client hosts may be attached at once. `exclusive` is refused while several hosts that may write are
    /// connected. A single one stays attached [a new volume's: exclusive].
    #[arg(long, value_enum)]
    pub sharing: Option<SharingWord>,
    /// All clients with a certificate that may use it, such as `db,backup:ro`, or `none`. Connections of others are
    /// closed.
    #[arg(long, value_name = "CLIENTS", value_parser = parse_grants)]
    pub allow: Option<BTreeMap<String, Access>>,
}

/// `blkrepl volume resize`.
#[derive(Debug, Args)]
pub struct VolumeResizeArgs {
    /// Name of the volume.
    pub volume: String,
    /// New size, as in `volume create`. Devices have to be enlarged first, on every node.
    #[arg(long, value_parser = parse_volume_size)]
    pub size: u64,
}

/// `blkrepl volume rename`.
#[derive(Debug, Args)]
pub struct VolumeRenameArgs {
    /// Name of the volume.
    pub volume: String,
    /// New name. Files and sections of node.toml keep the old one.
    #[arg(long, value_name = "NAME")]
    pub to: String,
}

/// `blkrepl volume recreate`.
#[derive(Debug, Args)]
pub struct VolumeRecreateArgs {
    /// Name of the volume.
    pub volume: String,
    /// Discard what the replica's files or disk hold.
    #[arg(long)]
    pub discard_data: bool,
    /// Compare the whole replica with the primary, and copy only what differs. For a disk that was restored.
    #[arg(long, conflicts_with = "discard_data")]
    pub compare: bool,
    /// With --compare: although `volume verify` has found that the copies are not equal.
    #[arg(long, requires = "compare")]
    pub discard_differing: bool,
}

/// `blkrepl volume release`.
#[derive(Debug, Args)]
pub struct VolumeReleaseArgs {
    /// Name of the volume.
    pub volume: String,
    /// Give the disks to DRBD, which finds all sides equal. The next commands to run are printed.
    #[arg(long, required = true)]
    pub to_drbd: bool,
}

/// `blkrepl volume on`.
#[derive(Debug, Args)]
pub struct VolumeOnArgs {
    /// The disk, such as /dev/sdb.
    pub device: PathBuf,
    /// Config file of this machine's node.
    #[arg(long, value_name = "FILE", default_value = map::CONFIG_DEFAULT)]
    pub config: PathBuf,
}

/// `blkrepl detach`.
#[derive(Debug, Args)]
pub struct DetachArgs {
    /// Name of the volume.
    pub volume: String,
    /// The client host, as `blkrepl status` names it.
    #[arg(long, value_name = "CLIENT")]
    pub client: String,
}

/// `blkrepl promote`.
#[derive(Debug, Args)]
pub struct PromoteArgs {
    /// Name of the volume.
    pub volume: String,
    /// Promote this node even if it is not in sync. This starts a new lineage and discards data that only other nodes
    /// hold.
    #[arg(long)]
    pub force: bool,
    /// With --force: promote even a replica whose resync did not finish.
    #[arg(long, requires = "force")]
    pub discard_inconsistent: bool,
}

/// `blkrepl move`.
#[derive(Debug, Args)]
pub struct MoveArgs {
    /// Name of the volume.
    pub volume: String,
    /// Name of the node that becomes primary.
    #[arg(long, value_name = "NODE")]
    pub to: String,
}

/// `blkrepl node ...`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes.
    List,
    /// Invite a new node, and print the token with which it joins. The token is a secret, and valid once.
    Add(NodeAddArgs),
    /// Print the token with which a restored or reinstalled machine becomes its node again.
    Rejoin(NodeRejoinArgs),
    /// List the tokens that are valid.
    Tokens,
    /// End the token for a node that has not used it yet.
    Revoke(NodeArg),
    /// Remove a node and its replicas from the cluster.
    Remove(NodeRemoveArgs),
    /// Replace a node by another one, which gets its replicas and its vote.
    Replace(NodeReplaceArgs),
    /// Move the primary roles of a node to other nodes, before maintenance.
    Drain(NodeArg),
    /// End a drain: the node may serve volumes again.
    Undrain(NodeArg),
}

/// Names a node.
#[derive(Debug, Args)]
pub struct NodeArg {
    /// Name of the node.
    pub node: String,
}

/// `blkrepl node add`.
#[derive(Debug, Args)]
pub struct NodeAddArgs {
    /// Name of the new node.
    pub node: String,
    /// Add a witness, which votes and stores no data.
    #[arg(long)]
    pub witness: bool,
    /// Add a witness that has no other right: no key of the authority, no volume, no command that changes anything.
    #[arg(long)]
    pub vote_only: bool,
    /// How long the token is valid, up to 7d [default: 1h].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub valid: Option<std::time::Duration>,
}

/// `blkrepl node rejoin`.
#[derive(Debug, Args)]
pub struct NodeRejoinArgs {
    /// Name of the node.
    pub node: String,
    /// How long the token is valid, up to 7d [default: 1h].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub valid: Option<std::time::Duration>,
}

/// `blkrepl node remove`.
#[derive(Debug, Args)]
pub struct NodeRemoveArgs {
    /// Name of the node.
    pub node: String,
    /// Confirms that the node is gone for good. Refused while it answers.
    #[arg(long)]
    pub lost: bool,
    /// Give a copy up although `volume verify` has found that the copies are not equal.
    #[arg(long)]
    pub discard_differing: bool,
    /// Print what would be done, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// `blkrepl node replace`.
#[derive(Debug, Args)]
pub struct NodeReplaceArgs {
    /// Name of the node that goes.
    pub node: String,
    /// Name of the node that takes its place.
    #[arg(long, value_name = "NODE")]
    pub by: String,
    /// Confirms that the old node is gone for good. Refused while it answers.
    #[arg(long)]
    pub lost: bool,
    /// Give a copy up although `volume verify` has found that the copies are not equal.
    #[arg(long)]
    pub discard_differing: bool,
    /// Make a file in the node's directory, although the volume's other replicas are on disks.
    #[arg(long)]
    pub as_file: bool,
}

/// `blkrepl events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Go on printing events as they happen.
    #[arg(long)]
    pub follow: bool,
    /// Only events with a higher sequence number.
    #[arg(long, value_name = "SEQ", default_value_t = 0)]
    pub after: u64,
}

/// `blkrepl log`.
#[derive(Debug, Args)]
pub struct LogArgs {
    /// A level (error, warn, info, debug, trace), or levels of modules, such as `blkrepl_nbd=debug`.
    pub levels: Option<String>,
    /// How long they hold, up to 30d [default: 1h].
    #[arg(long = "for", value_name = "TIME", requires = "levels", value_parser = humantime::parse_duration)]
    pub time: Option<std::time::Duration>,
}

/// `blkrepl cluster ...`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Make this stopped node the only voter of a new cluster. The other nodes are refused after that.
    Recover(RecoverArgs),
}

/// `blkrepl cluster recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The node's config file.
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub config: PathBuf,
    /// Confirms that the other voters are gone for good.
    #[arg(long)]
    pub force: bool,
    /// Although the other nodes have refused this one as restored or cloned. What was written since its backup is lost.
    #[arg(long, requires = "force")]
    pub rolled_back: bool,
}

impl Cli {
    /// The admin socket to ask.
    pub fn admin_socket(&self) -> PathBuf {
        self.admin.clone().unwrap_or_else(|| {
            std::env::var_os("BLKREPL_ADMIN")
                .map_or_else(|| PathBuf::from(ADMIN_SOCKET_DEFAULT), PathBuf::from)
        })
    }
}

/// A name in a list, as `n1, n2` has it.
fn parse_listed(text: &str) -> Result<String, String> {
    let name = text.trim();
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("names are separated by commas, such as n1,n2".into());
    }
    Ok(name.into())
}

fn parse_window(text: &str) -> Result<u32, String> {
    parse_size_up_to(text, RESYNC_WINDOW_MAX, "the window of a resync")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn global_flags_stand_before_or_after_the_command() {
        let cli = Cli::try_parse_from(["blkrepl", "--admin", "/a.sock", "status", "--json"]).unwrap();
        assert_eq!(cli.admin_socket(), PathBuf::from("/a.sock"));
        assert!(cli.json && matches!(cli.command, Command::Status(_)));
    }

    #[test]
    fn wrong_usage_is_refused_with_code_2() {
        for args in [
            &["blkrepl"][..],
            &["blkrepl", "promote"],
            &["blkrepl", "promote", "v", "--discard-inconsistent"],
            &["blkrepl", "move", "v"],
            &["blkrepl", "volume", "recreate", "v", "--compare", "--discard-data"],
            &["blkrepl", "serve"],
            &["blkrepl", "secure", "--force"],
            &["blkrepl", "dev", "--dir", "d", "--size", "1 gigs"],
            &["blkrepl", "volume", "create", "v", "--size", "1G", "--replicas", "n1 n2"],
            &["blkrepl", "volume", "create", "v", "--size", "1G", "--replicas", ""],
            &["blkrepl", "volume", "create", "v"],
            &["blkrepl", "volume", "create", "v", "--adopt", "/dev/sdb"],
            &["blkrepl", "volume", "create", "v", "--size", "1G", "--disk", "n2:/dev/sdb"],
            &["blkrepl", "volume", "release", "v"],
            &["blkrepl", "volume", "verify"],
            &["blkrepl", "volume", "verify", "v", "--all"],
            &["blkrepl", "volume", "verify", "v", "--from", "n1"],
            &["blkrepl", "volume", "verify", "v", "--repair", "--status"],
            &["blkrepl", "bench"],
            &["blkrepl", "bench", "not-an-address"],
            &["blkrepl", "bench", "nbd://h/v", "--block-size", "1GiB"],
            &["blkrepl", "bench", "nbd://h/v", "--seconds", "-1"],
            &["blkrepl", "bench", "nbd://h/v", "--mix", "101"],
        ] {
            assert_eq!(Cli::try_parse_from(args).unwrap_err().exit_code(), 2, "{args:?}");
        }
    }

    #[test]
    fn replicas_are_separated_by_commas() {
        let cli = Cli::try_parse_from([
            "blkrepl",
            "volume",
            "create",
            "v",
            "--size",
            "1MiB",
            "--replicas",
            "n1, n2",
        ])
        .unwrap();
        let Command::Volume(VolumeCommand::Create(args)) = cli.command else { panic!("wrong command") };
        assert_eq!(args.replicas, ["n1", "n2"]);
        assert_eq!(args.size, Some(1 << 20));
    }

    #[test]
    fn a_home_directory_is_that_of_who_types() {
        let cli = Cli::try_parse_from(["blkrepl", "--admin=~/a.sock", "status"]).unwrap();
        let home = std::env::var_os("HOME").map_or_else(|| PathBuf::from("~"), PathBuf::from);
        assert_eq!(cli.admin_socket(), home.join("a.sock"));
        let cli = Cli::try_parse_from(["blkrepl", "--admin=/x/~/a.sock", "status"]).unwrap();
        assert_eq!(cli.admin_socket(), PathBuf::from("/x/~/a.sock"));
    }

    proptest! {
        #[test]
        fn any_words_are_a_command_or_wrong_usage(
            words in proptest::collection::vec("(--)?[a-z]{0,8}(=.{0,4})?|status|volume|create|--size|.{0,6}", 0..6),
        ) {
            if let Err(error) = Cli::try_parse_from(std::iter::once("blkrepl".to_string()).chain(words)) {
                prop_assert!([0, 2].contains(&error.exit_code()), "{}", error);
            }
        }
    }
}
