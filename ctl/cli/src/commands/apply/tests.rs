//! Tests of the plans, on a cluster with the data nodes n1, n2 and n4, and the witness n3.

use blkrepl_api::services::ServiceAction;
use blkrepl_api::{Refusal, Request, fixture};
use blkrepl_cluster::Level;
use blkrepl_cluster::grants::Grants;
use serde_json::json;

use super::draft::{Options, Plan};
use super::step::Step;
use crate::commands::cluster_file::present::Present;
use crate::commands::cluster_file::tests::{EVERYTHING, setup};
use crate::commands::cluster_file::{print, read};

/// A cluster that has what `text` describes. Its services run on n1, unless they are stopped.
fn cluster(text: &str) -> Present {
    let setup = setup(&format!("{text}\n#"));
    let mut status = fixture::cluster(1);
    status.feature_level = Level::NEWEST.into();
    status.tls.on = true;
    let mut fourth = status.nodes[0].clone();
    fourth.name = "n4".into();
    fourth.control = "10.0.0.4:7000".into();
    status.nodes.push(fourth);
    let views = setup.services.iter().map(|(name, service)| {
        let (state, node) = if service.stopped { ("stopped", None) } else { ("running", Some("n1")) };
        json!({"name": name, "state": state, "node": node, "paused": false, "failures": [], "history": []})
    });
    status.services = serde_json::from_value(views.collect()).unwrap();
    Present { setup, status, no_quorum: None }
}

fn plan(present: &Present, text: &str, deletes: bool) -> Result<Plan, Refusal> {
    let (wanted, places) = read::parse("f", text.as_bytes())?;
    Plan::new(&wanted, places, present, &options(deletes))
}

fn options(deletes: bool) -> Options {
    Options { deletes, is_dry_run: false, waits: true, client_dir: "/nowhere".into() }
}

/// The steps in short, separated by commas.
fn steps(present: &Present, text: &str, deletes: bool) -> String {
    let short = |request: &Request| match request {
        Request::Service(request) => match &request.action {
            ServiceAction::Create { .. } => format!("create {}", request.name),
            ServiceAction::Update(_) => format!("update {}", request.name),
            other => format!("{other:?} {}", request.name).to_lowercase(),
        },
        other => {
            let fields = serde_json::to_value(other).unwrap();
            let words =
                ["op", "volume", "on", "client", "pool", "disk", "risk"].map(|name| fields[name].as_str());
            words.into_iter().flatten().collect::<Vec<_>>().join(" ")
        }
    };
    let plan = plan(present, text, deletes).unwrap_or_else(|why| panic!("{why}"));
    let steps = plan.steps.iter().map(|step| match step {
        Step::Create(request) => short(&request.clone().into()),
        Step::AddClient(request, _) => short(&request.clone().into()),
        Step::OnVolume(_, request) | Step::Change(request) => short(request),
        Step::Stop { services, .. } => format!("stop {}", services.join(" ")),
        Step::Start { services, .. } => format!("start {}", services.join(" ")),
    });
    steps.collect::<Vec<_>>().join(", ")
}

fn refusal(present: &Present, text: &str, deletes: bool) -> String {
    plan(present, text, deletes).err().unwrap_or_else(|| panic!("{text} is accepted")).text
}

#[test]
fn an_empty_cluster_gets_everything_in_order_and_an_export_changes_nothing() {
    assert_eq!(
        steps(&cluster(""), EVERYTHING, false),
        "pool_add fast, pool_add fast, volume_create db fast, snapshot_space db, snapshot_limit db, \
         volume_create vm.1, health_accept no_witness, client_add backup, notify_set, create db, create vm, \
         start db, health_accept no_standby"
    );
    let present = cluster(EVERYTHING);
    let mut exported = present.setup.clone();
    exported.hide_secrets();
    let text = print::text(&print::sections(&exported));
    assert!(!text.contains("s3cret-") && !text.contains("org/s3cret"), "{text}");
    assert_eq!(steps(&present, &text, true), "");
    let report = plan(&cluster(""), &text, false).unwrap().report;
    assert!(report.text().contains("[notify] is not applied"), "{}", report.text());
}

#[test]
fn schedules_are_made_changed_regrouped_and_removed() {
    let volumes = "[volume.a]\nsize = '1G'\n[volume.b]\nsize = '1G'\n";
    let file = |schedules: &str| format!("{volumes}{schedules}");
    let both = file("[schedule.a]\nwith = 'b'\nkeep = ['7x1d', '24 x 1h']");
    let present = cluster(&both);
    assert_eq!(steps(&cluster(volumes), &both, false), "snapshot_schedule");
    let exported = print::text(&print::sections(&present.setup));
    assert!(exported.ends_with("[schedule.a]\nwith = [\"b\"]\nkeep = \"24x1h,7x1d\"\n"), "{exported}");
    for (text, deletes, expected) in [
        (exported, true, ""),
        (file(""), false, ""),
        (file(""), true, "snapshot_unschedule"),
        (file("[schedule.b]\nwith = 'a'\nkeep = '3x1d'"), false, "snapshot_schedule"),
        (file("[schedule.b]\nkeep = '3x1d'"), false, "snapshot_unschedule, snapshot_schedule"),
    ] {
        assert_eq!(steps(&present, &text, deletes), expected, "{text}");
    }
    for (text, why) in [
        ("[schedule.a]\nwith = 'b'", "add `keep`"),
        ("[schedule.a]\nkeep = 7", "COUNTxPERIOD"),
        ("[schedule.a]\nkeep = '300x1h'", "may keep 240"),
        ("[schedule.c]\nkeep = '1x1h'", "no [volume.c]"),
        ("[schedule.a]\nkeep = '1x1h'\nfreeze = true", "needs a service"),
        ("[schedule.a]\nkeep = '1x1h'\nwith = 'b'\n[schedule.b]\nkeep = '1x1d'", "named twice"),
    ] {
        assert!(refusal(&present, &file(text), false).contains(why), "{text}");
    }
}

const SHOP: &str =
    "[volume.a]\nsize = '1G'\n[volume.b]\nsize = '1G'\n[service.shop]\nvolume = 'a'\nstart = 'x'\n";

#[test]
fn plans_and_the_schedule_of_a_service_are_made_changed_and_removed() {
    let plan =
        "[backup.p]\nservice = 'shop'\nto = '/mnt/b/'\nat = 03:00:00\nkeep = ['7x1d']\nfreeze = true\n";
    let all = format!(
        "{SHOP}[health]\nrequire_backups = true\n[schedule.a]\nservice = 'shop'\nkeep = '2x1h'\n{plan}"
    );
    assert_eq!(steps(&cluster(SHOP), &all, false), "snapshot_schedule, backup_plan, backup_require");
    let present = cluster(&all);
    for (text, deletes, expected) in [
        (print::text(&print::sections(&present.setup)), true, ""),
        (all.replace("schedule.a", "schedule.shop"), true, ""),
        (all.clone() + "every = '6h'", false, "backup_plan"),
        (SHOP.into(), false, ""),
        (SHOP.into(), true, "snapshot_unschedule, backup_unplan, backup_require"),
    ] {
        assert_eq!(steps(&present, &text, deletes), expected, "{text}");
    }
    for (from, to, why) in [
        ("'shop'", "'web'", "no [service.web]"),
        ("service =", "volumes =", "no [volume.shop]"),
        ("freeze = true", "label = 'a=b'", "exactly one"),
        ("service = 'shop'", "volumes = 'b'", "needs a service"),
        ("'/mnt/b/'", "'b'", "whole path"),
        ("backup.p", "backup.q", "another plan"),
    ] {
        let text = refusal(&present, &format!("{SHOP}{}", plan.replace(from, to)), false);
        assert!(text.contains(why), "{text}");
    }
}

#[test]
fn a_file_changes_no_role_of_a_mirror_and_one_without_mirrors_deletes_none() {
    let file = |keys: &str| format!("{SHOP}[mirror.m]\n{keys}");
    let source = file("volumes = 'a,b'\nalert_after = '1h'");
    let standby = file("volumes = 'a,b'\nstandby = true");
    assert!(refusal(&cluster(SHOP), &standby, false).contains("mirror join"));
    assert!(refusal(&cluster(SHOP), &file("volumes = 'a'\nalert_after = '1s'"), false).contains("longer"));
    for (now, text, expected) in [
        (
            SHOP,
            source.clone() + "\n[accept]\nmirror_services = 'm'",
            "mirror_create, health_accept mirror_services",
        ),
        (&source, print::text(&print::sections(&setup(&source))), ""),
        (&source, standby.clone(), ""),
        (&source, file("volumes = 'b,a'\nevery = '1m'"), ""),
        (&source, file("service = 'shop'"), "mirror_set"),
        (&standby, file("service = 'shop'"), ""),
        (&standby, file("volumes = 'a,b'\nrate = '1MB'"), "mirror_set"),
        (&source, SHOP.into(), ""),
        (&source, format!("{SHOP}[mirror]"), "mirror_delete"),
    ] {
        assert_eq!(steps(&cluster(now), &text, true), expected, "{text}");
    }
}

#[test]
fn nothing_is_deleted_without_the_flag() {
    let present = cluster(EVERYTHING);
    let volume = "[volume.db]\nsize = '1.5G'\nreplicas = 'n1'\ndurability = 'always'";
    let text = &format!("[pool.fast]\nn1.lvm = 'vg0/thin'\n{volume}");
    assert_eq!(steps(&present, text, false), "volume_set db");
    assert_eq!(plan(&present, text, false).unwrap().report.kept.len(), 9);
    assert_eq!(
        steps(&present, text, true),
        "health_unaccept no_witness, health_unaccept no_standby, client_remove backup, notify_off, volume_set db, \
         replica_remove db n2, stop db, delete vm, delete db, volume_delete vm.1, pool_remove fast"
    );
    assert!(refusal(&present, volume, true).contains("its replica on n1 lies in pool fast"));
    assert!(refusal(&present, "# nothing", true).contains("everything"));
}

#[test]
fn snapshot_space_that_has_grown_by_itself_fits_the_file_from_before() {
    let file = |keys: &str| format!("[volume.db]\nsize = '1G'\nreplicas = 'n1'\n{keys}");
    let mut present = cluster(&file("snapshot_space = '200M'\nsnapshot_limit = 'none'"));
    present.status.feature_level = Level::STORE_2.into();
    for keys in ["", "snapshot_space = '100M'", "snapshot_space = '100M'\nsnapshot_limit = 'none'"] {
        assert!(plan(&present, &file(keys), true).unwrap().report.changes.is_empty(), "{keys}");
    }
    let both = file("snapshot_space = '300M'\nsnapshot_limit = '1G'");
    assert_eq!(steps(&present, &both, false), "snapshot_space db, snapshot_limit db");
    assert_eq!(steps(&present, &file("snapshot_limit = '1M'"), false), "snapshot_limit db");
    let new = "[volume.new]\nsize = '8M'\nsnapshot_limit = '1M'";
    assert!(refusal(&present, new, false).contains("\"8MiB\" or more"));
    let room = json!({"size_bytes": 1 << 30, "free_bytes": 1 << 30, "promised_bytes": 0});
    present.status.nodes[0].storage =
        serde_json::from_value(json!([{"kind": "dir", "path": "/d", "room": room}])).unwrap();
    let new = "[volume.new]\nsize = '8M'\nsnapshot_space = '10T'";
    assert!(refusal(&present, new, false).contains("no node has storage of more than"));
    present.status.nodes[1].reachable = false;
    assert!(plan(&present, new, false).is_ok());
}

#[test]
fn snapshot_space_grows_and_goes_only_if_the_file_says_none_and_deleting_is_allowed() {
    let file = |space: &str| format!("[volume.db]\nsize = '1G'\nreplicas = 'n1'\n{space}");
    let present = cluster(&file("snapshot_space = '200M'"));
    assert_eq!(steps(&present, &file("snapshot_space = '1G'"), false), "snapshot_space db");
    assert!(refusal(&present, &file("snapshot_space = '100M'"), true).contains("\"200MiB\" or more"));
    assert!(plan(&present, &file(""), true).unwrap().report.changes.is_empty());
    let none = file("snapshot_space = 'none'");
    assert_eq!([false, true].map(|deletes| steps(&present, &none, deletes)), ["", "snapshot_space db"]);
    assert_eq!(plan(&present, &none, false).unwrap().report.kept, ["snapshot space of db"]);
    assert!(plan(&present, &none, true).unwrap().report.needs_consent());
    assert!(plan(&cluster(&file("")), &none, true).unwrap().report.changes.is_empty());
}

#[test]
fn a_secret_that_is_left_out_is_kept_and_none_is_shown() {
    let present = cluster(EVERYTHING);
    let without = |key: &str| EVERYTHING.replace(&format!("\n{key} ="), "\n#");
    for key in ["smtp_password", "webhook", "webhook_token"] {
        assert_eq!(steps(&present, &without(key), false), "", "{key}");
    }
    assert_eq!(steps(&present, &without("webhook_token"), true), "notify_set");
    let moved = without("webhook_token").replace("example.org/s3cret", "example.com/s3cret");
    let text = plan(&present, &moved, false).unwrap().report.text();
    assert!(
        text.contains("- webhook_token") && text.contains("+ webhook =") && !text.contains("s3cret"),
        "{text}"
    );
}

#[test]
fn a_replica_goes_only_when_those_that_stay_are_in_sync() {
    let volume = |replicas: &str| format!("[volume.v00]\nsize = '1G'\nreplicas = '{replicas}'");
    let moved = "replica_add v00 n4, replica_remove v00 n2";
    assert_eq!(steps(&cluster(&volume("n1,n2")), &volume("n4,n1"), true), moved);
    // As after a run that was cut short: n4 has a replica, which is not in sync.
    assert_eq!(steps(&cluster(&volume("n1,n2,n4")), &volume("n4,n1"), true), moved);
}

#[test]
fn each_replica_is_made_where_the_file_says() {
    let pools = "[pool.a]\nn1.dir = '/a'\nn2.dir = '/a'\n[pool.b]\nn2.dir = '/b'\n";
    let present = cluster(pools);
    let volume = |keys: &str| format!("{pools}[volume.v]\nsize = '1G'\n{keys}");
    let mixed = volume("replicas = 'n1,n2,n4'\npool = 'a'\nstorage = { n2 = 'b', n4 = '/dev/sdb' }");
    assert_eq!(steps(&present, &mixed, false), "volume_create v a, replica_add v n2 b");
    let Step::Create(first) = &plan(&present, &mixed, false).unwrap().steps[0] else { panic!("no volume") };
    assert_eq!((first.replicas.join(" "), first.disks.len()), ("n1 n4".into(), 1));
    assert_eq!(steps(&present, &volume("pool = 'a'\ncopies = 2"), false), "volume_create v a");
    for (text, words) in [
        (volume(""), "n2 has several pools"),
        (volume("copies = 3"), "line 6, key volume.v: the nodes have several pools"),
        (volume("pool = 'b'"), "line 8, key volume.v.pool: the file gives n1 no pool b"),
        (volume("pool = 'b'\ncopies = 2"), "line 9, key volume.v.copies"),
        (pools.replace("/b", "/c"), "line 5, key pool.b.n2: n2 has the pool b on /b"),
    ] {
        let why = refusal(&present, &text, false);
        assert!(why.contains(words), "{text}: {why}");
    }
    let old = cluster(&volume("replicas = 'n2'\npool = 'a'"));
    let report = plan(&old, &volume("replicas = 'n2'\npool = 'b'"), true).unwrap().report;
    assert!(report.changes.is_empty() && report.text().contains("stays where it is"), "{}", report.text());
}

#[test]
fn volumes_that_may_lie_anywhere_are_made_last_and_the_largest_of_them_first() {
    let text = "[volume.a]\nsize = '1MiB'\ncopies = 2\n[volume.b]\nsize = '2MiB'\ncopies = 2\n\
                [volume.c]\nsize = '1MiB'\nreplicas = ['n1', 'n2']";
    assert_eq!(steps(&cluster(""), text, false), "volume_create c, volume_create b, volume_create a");
}

#[test]
fn a_restart_is_foretold_and_an_interrupted_one_is_finished() {
    let two = |db: &str| format!("[service.web]\nstart = 'web'\nafter = 'db'\n[service.db]\n{db}");
    let present = cluster(&two("start = 'old'"));
    let interrupted =
        |db| Vec::from_iter(plan(&present, &two(db), false).unwrap().report.interrupted).join(" ");
    assert_eq!(steps(&present, &two("start = 'new'"), false), "stop db, update db, start db");
    assert_eq!(steps(&present, &two("start = 'old'\nrestarts = 9"), false), "update db");
    assert_eq!(["start = 'new'", "start = 'old'\nnodes = 'n2'"].map(interrupted), ["db web"; 2]);
    assert_eq!(interrupted("start = 'old'\nnodes = 'n1'"), "");
    let cut = |db| steps(&cluster(&two(db)), &two("start = 'new'"), false);
    assert_eq!(cut("start = 'old'\nstopped = true"), "update db, start db");
    assert_eq!(cut("start = 'new'\nstopped = true"), "start db");

    let mut paused = cluster(&two("start = 'old'"));
    paused.status.services[0].paused = true;
    assert!(refusal(&paused, &two("start = 'new'"), false).contains("maintenance off db"));
    let (wanted, places) = read::parse("f", two("start = 'new'").as_bytes()).unwrap();
    let dry = Plan::new(&wanted, places, &paused, &Options { is_dry_run: true, ..options(false) }).unwrap();
    let text = dry.report.text();
    assert!(text.contains("new") && text.contains("Note: service db is paused"), "{text}");
}

#[test]
fn services_are_ordered_by_what_they_need_from_each_other() {
    let pair = "[service.a]\nstart = 'a'\nwith = 'b'\nafter = 'b'\n[service.b]\nstart = 'b'\nwith = 'a'";
    assert_eq!(steps(&cluster(""), pair, false), "create b, create a, update b, start b a");
    let heir = "[service.a]\nstart = 'nginx'";
    assert_eq!(
        steps(&cluster("[service.b]\nstart = 'nginx'"), heir, true),
        "stop b, delete b, create a, start a"
    );
    assert!(steps(&cluster(pair), "[service.c]\nstart = 'c'", true).ends_with("delete a, delete b, start c"));
}

#[test]
fn what_the_cluster_would_refuse_is_refused_beforehand() {
    let present = cluster("[volume.db]\nsize = '2G'\n[service.db]\nvolume = 'db'");
    for (text, words) in [
        ("[volume.db]\nsize = '1G'", "f, line 2, key volume.db.size: a volume cannot shrink"),
        ("[volume.db]\nsize = '2G'\ndurability = 'always'", "line 3, key volume.db.durability"),
        ("[volume.db]\nsize = '2G'\npeer_timeout = '1ms'", "line 3, key volume.db.peer_timeout"),
        ("[volume.db]\nsize = '2G'\nsnapshot_space = '65TiB'", "line 3, key volume.db.snapshot_space"),
        ("[volume.a]\nsize = '2G'\nreplicas = 'n9'", "line 3, key volume.a.replicas: no node is named 'n9'"),
        ("[volume.a]\nsize = '2G'\nreplicas = 'n3'", "witness"),
        ("[service.a]\nvolumes = ['x']", "line 2, key service.a.volumes: the file has no [volume.x]"),
        ("[service.a]\nvolume = 'db'", "line 2, key service.a.volume: volume db belongs to service db"),
        ("[service.a]\nstart = 'a'\nafter = 'a'", "line 3, key service.a.after"),
        ("[service.a]\nstart = 'a'\nwith = 'x'", "line 3, key service.a.with"),
        ("[service.a]\naddress = '10.0.0.4/8'", "the address of n4"),
        ("[volume.db]\nsize = '2G'\nresync_latency = '0ms'", "line 3, key volume.db.resync_latency"),
        ("[accept]\none_copy = 'x'", "line 2, key accept.one_copy: the file has no [volume.x]"),
        ("[client.n1]", "like a node"),
        ("[client.a]\nvolumes = 'x'", "line 2, key client.a.volumes"),
        ("[client.a]\nexpires = '2001-01-01'", "has passed"),
        ("[client.a]\nexpires = '9999-12-31'", "100 years"),
        ("[notify]\nmail = ['a@b']\ninterval = 0", "line 3, key notify.interval"),
    ] {
        let why = refusal(&present, text, false);
        assert!(why.contains(words), "{text}: {why}");
    }
    assert!(refusal(&present, "[service.db]\nvolume = 'db'", true).contains("no [volume.db]"));
}

#[test]
fn zones_and_owners_are_exported_and_stay_unless_the_file_names_others() {
    let bare = "[volume.a]\nsize = '1MiB'\n[client.p]\nrole = 'provisioner'\n";
    let whole = format!("{bare}owns = ['a']\n[zones]\nn1 = 'east'");
    assert_eq!(steps(&cluster(bare), &whole, false), "node_set, volume_set a");
    let present = cluster(&whole);
    assert_eq!(setup(&print::text(&print::sections(&present.setup))), present.setup);
    assert_eq!([bare, &whole].map(|file| steps(&present, file, true)), ["", ""]);
    assert_eq!(steps(&present, "zones.n1 = 'none'\nzones.n2 = 'none'", false), "node_set");
    for (file, words) in [
        ("zones.n9 = 'a'", "no node is named"),
        ("client.q.owns = 'a'", "role provisioner"),
        ("client.p.owns = 'a'\nclient.q = { role = 'provisioner', owns = 'a' }", "one owner"),
    ] {
        assert!(plan(&present, file, false).is_err_and(|why| why.text.contains(words)), "{file}");
    }
}

#[test]
fn yesterdays_file_spares_what_has_another_owner() {
    let yesterday = "[volume.own]\nsize = '1MiB'\n";
    let provisioner = "[client.p]\nrole = 'provisioner'\n";
    let mut present = cluster(&format!(
        "{yesterday}{provisioner}owns = 'pvc'\n[client.h]\nrole = 'host'\n[client.idle]\nrole = 'host'\n\
         [volume]\npvc.size = '1MiB'\nold_vm-x.size = '1MiB'\nfast_vm-100-disk-0.size = '1MiB'\n\
         claim = {{ size = '1MiB', labels = {{ 'blkrepl.io/content' = 'ext4' }} }}"
    ));
    present.status.volumes[0].name = "claim".into();
    present.status.volumes[0].grants = Some(Grants { writers: vec!["h".into()], ..Grants::default() });
    for file in [yesterday.to_owned(), format!("{yesterday}{provisioner}")] {
        assert_eq!(steps(&present, &file, true), "client_remove idle, volume_delete old_vm-x");
    }
    let report = plan(&present, yesterday, true).unwrap().report;
    assert_eq!(
        json!(report.spared),
        json!({"claim": "the CSI driver", "fast_vm-100-disk-0": "Proxmox", "pvc": "p"})
    );
    assert!(report.text().contains("`blkrepl client remove p`"), "{}", report.text());
    assert_eq!(plan(&present, yesterday, false).unwrap().report.kept, ["volume old_vm-x", "client idle"]);
}

#[test]
fn yesterdays_file_undoes_neither_the_growth_nor_the_labels_of_a_driver() {
    let present = cluster("[volume.claim]\nsize = '2MiB'\nlabels = { 'blkrepl.io/content' = 'ext4' }");
    assert_eq!(steps(&present, "[volume.claim]\nsize = '1MiB'", true), "");
}

#[test]
fn a_file_names_or_frees_the_nodes_of_a_wish_unless_an_earlier_release_has_made_the_volume() {
    let [by_name, by_count] =
        ["replicas = ['n1', 'n2']", "copies = 2"].map(|key| format!("[volume.v]\nsize = '1MiB'\n{key}"));
    let mut present = cluster(&by_name);
    present.status.volumes[0].name = "v".into();
    for (nodes, inferred, changes) in [
        (json!(["n1", "n2"]), false, [false, true]),
        (json!(["n1", "n4"]), false, [true, true]),
        (json!(["n1"]), false, [true, false]),
        (json!([]), false, [true, false]),
        (json!(["n1", "n2"]), true, [false, false]),
    ] {
        let wish = json!({"copies": 2, "nodes": nodes, "inferred": inferred});
        present.status.volumes[0].wish = serde_json::from_value(wish.clone()).ok();
        let expected = changes.map(|changes| if changes { "volume_copies v" } else { "" });
        assert_eq!([&by_name, &by_count].map(|file| steps(&present, file, false)), expected, "{wish}");
    }
}

#[test]
fn the_pool_of_a_file_binds_repairs_and_a_move_into_one_zone_is_foretold() {
    let pools = "[pool.p]\nn1.dir = '/p'\nn2.dir = '/p'\nn4.dir = '/p'\n";
    let file = |keys: &str| format!("{pools}[volume.v]\nsize = '1MiB'\npool = 'p'\n{keys}");
    let mut present = cluster(&file("replicas = ['n1', 'n2']"));
    present.status.volumes[0].name = "v".into();
    for (pool, expected) in [(None, "volume_copies v p"), (Some("p"), "")] {
        present.status.volumes[0].wish =
            serde_json::from_value(json!({"copies": 2, "nodes": [], "pool": pool})).ok();
        assert_eq!(steps(&present, &file("copies = 2"), false), expected);
    }
    let narrow = "[pool.q]\nn1.dir = '/q'\n[volume.v]\nsize = '1MiB'\npool = 'q'\ncopies = 2";
    assert!(refusal(&present, narrow, false).contains("2 copies need 2 nodes with pool q, and it has 1"));
    present.status.volumes[0].wish = serde_json::from_value(json!({"copies": 2, "nodes": []})).ok();
    for node in [0, 1, 3] {
        let room = json!({"size_bytes": 4 << 20, "free_bytes": 4 << 20, "promised_bytes": 0});
        let storage =
            json!({"pool": "p", "kind": "dir", "path": "/p", "room": room, "error": null, "emptied": true});
        present.status.nodes[node].storage = vec![serde_json::from_value(storage).unwrap()];
    }
    assert!(refusal(&present, &file("copies = 2"), false).contains("pool p was emptied"));
    assert!(refusal(&present, &file("replicas = ['n1', 'n4']"), false).contains("pool p of n4 was emptied"));
    let limited = |size| format!("{pools}overbook = '100%'\n[volume.w]\nsize = '{size}MiB'\ncopies = 3");
    assert_eq!(steps(&present, &limited(3), false), "pool_set p, volume_create w");
    assert!(refusal(&present, &limited(4), false).contains("add up to 12 MiB, and its limit leaves 10 MiB"));
    let raised = limited(3).replace("[volume.w]", "[volume.v]\nsize = '1MiB'\ncopies = 3\n[volume.w]");
    assert!(plan(&present, &raised, false).is_ok());
    assert!(
        refusal(&present, &(raised + "\n[volume.x]\nsize = '1MiB'\ncopies = 1"), false)
            .contains("add up to 11 MiB")
    );

    present.status.nodes.iter_mut().for_each(|node| node.storage.clear());
    present.setup.zones =
        [("n1", "a"), ("n2", "b"), ("n4", "a")].map(|(node, zone)| (node.into(), zone.into())).into();
    let text = plan(&present, "zones = { n2 = 'a', n4 = 'b' }", false).unwrap().report.text();
    assert!(text.contains("into one zone, until the cluster has copied one"), "{text}");
    for (nodes, is_told) in [("['n1', 'n4']", true), ("['n2', 'n4']", false)] {
        let text = plan(&present, &file(&format!("replicas = {nodes}")), true).unwrap().report.text();
        assert_eq!(text.contains("puts all its copies into one zone"), is_told, "{text}");
    }
}

#[test]
fn a_file_takes_rights_away_but_gives_none() {
    let mut present = cluster("[client.alice]\nrole = 'operator'\n[client.bob]\nrole = 'viewer'");
    let file = "[client.alice]\nrole = 'viewer'\n[client.bob]\nrole = 'operator'";
    assert_eq!(steps(&present, file, false), "client_set alice");
    assert!(plan(&present, file, false).unwrap().report.text().contains("+ role = \"viewer\""));
    let host = cluster("[client.web]\nrole = 'host'");
    for role in ["viewer", "provisioner", "operator"] {
        assert_eq!(steps(&host, &format!("[client.web]\nrole = '{role}'"), false), "");
    }
    let provisioner = cluster("[client.k8s]\nrole = 'provisioner'");
    assert_eq!(steps(&provisioner, "[client.k8s]\nrole = 'viewer'", false), "client_set k8s");
    present.status.feature_level = u32::from(Level::JOBS) - 1;
    let notes = plan(&present, file, false).unwrap().report.notes;
    let warned = Vec::from_iter(notes.iter().filter(|note| note.contains("keeps more rights")));
    assert!(matches!(warned[..], [note] if note.contains("client add alice --replace --role")), "{notes:?}");
}

#[test]
fn a_command_on_another_machine_is_denied_at_once_or_not_at_all() {
    let present = cluster("[client.alice]\nrole = 'operator'\n[client.bob]\nrole = 'operator'");
    let fitted = |file| {
        let mut steps = plan(&present, file, true).unwrap().steps;
        super::step::fit_to_client(&mut steps, "alice").map(|()| format!("{:?}", steps.last()))
    };
    let why = fitted("[volume.db]\nsize = '1MiB'\n[service.db]\nvolume = 'db'\nstart = ['db']").unwrap_err();
    assert!(why.text.contains("(service db)"), "{why}");
    assert!(fitted("[volume.db]\nsize = '1MiB'").unwrap().contains("alice"));
}
