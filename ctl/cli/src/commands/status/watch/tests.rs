//! The live view on ratatui's test backend: keys in, screens out.

use blkrepl_api::StatusView;
use blkrepl_api::fixture::{cluster, event, fail_over, mirror, resync};
use blkrepl_api::mirrors::{MirrorRole, MirrorView};
use blkrepl_api::overview::Load;
use proptest::prelude::*;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::buffer::Buffer;
use ratatui::crossterm::event::KeyCode::{self, Char, Down, End, Enter, Esc, Tab};
use ratatui::style::Color;

use super::app::{App, JobKind, KeyAction};
use super::draw::{Theme, draw};
use super::feed::Reading;
use crate::commands::status::parse_interval;

const PLAIN: Theme = Theme { colours: false, unicode: false };

fn reading(status: &StatusView) -> Reading {
    let load =
        Load { requests: [100.0, 50.0, 0.0], bytes: [4096.0, 0.0], spent_us: [8000.0, 100_000.0, 0.0] };
    let loads = status.volumes.iter().map(|volume| (volume.id.clone(), load)).collect();
    Reading { status: status.clone(), loads, events: Vec::new(), history: Vec::new(), time_ms: 0 }
}

fn painted(app: &mut App, (width, height): (u16, u16), theme: Theme) -> Buffer {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(frame, app, theme, 7000)).unwrap().buffer.clone()
}

fn screen(app: &mut App, size: (u16, u16)) -> String {
    let cells = painted(app, size, PLAIN).content;
    let line = |cells: &[ratatui::buffer::Cell]| cells.iter().map(|cell| cell.symbol()).collect::<String>();
    cells.chunks(size.0.max(1).into()).map(|cells| line(cells).trim_end().to_owned() + "\n").collect()
}

#[track_caller]
fn assert_shows(app: &mut App, size: (u16, u16), texts: &[&str]) {
    let screen = screen(app, size);
    texts.iter().for_each(|text| assert!(screen.contains(text), "no '{text}' in:\n{screen}"));
}

fn press(app: &mut App, keys: &[KeyCode]) -> Vec<KeyAction> {
    keys.iter().filter_map(|key| app.press((*key).into())).collect()
}

fn run(slot: JobKind, command: &str) -> [KeyAction; 1] {
    [KeyAction::Run(slot, command.split(' ').map(String::from).collect())]
}

#[test]
fn words_and_signs_say_everything_without_colours() {
    let mut status = cluster(3);
    resync(&mut status.volumes[2]);
    let mut app = App::new(reading(&status));
    let texts = [
        "WARNING  degraded: v02",
        "450 requests/s   read 12 KiB/s 0.08 ms   write 0 B/s 2.0 ms",
        ">! v02     resync",
        "*n1  n2 resync [##........] 25%, 3 s left, lacks 3 MiB",
    ];
    assert_shows(&mut app, (140, 24), &texts);
    assert_shows(&mut app, (80, 24), &["3 s left"]);
    fail_over(&mut status);
    app.take(reading(&status));
    let texts =
        ["WARNING  node unreachable: n1", " X n1    down", "n1 away, lacks 5 MiB", "v02 and 2 more: n2 is"];
    assert_shows(&mut app, (80, 24), &texts);
    let is_coloured = |buffer: Buffer| buffer.content.iter().any(|cell| cell.fg != Color::Reset);
    assert!(is_coloured(painted(&mut app, (80, 24), Theme { colours: true, unicode: true })));
    assert!(!is_coloured(painted(&mut app, (80, 24), PLAIN)));
}

#[test]
fn each_kind_of_finding_is_in_the_head() {
    for (_, status, phrase) in blkrepl_api::health::samples::all() {
        assert_shows(&mut App::new(reading(&status)), (200, 24), &[&phrase]);
    }
}

#[test]
fn snapshots_and_backups_have_columns_only_if_a_volume_has_them() {
    let mut status = cluster(2);
    let plain = screen(&mut App::new(reading(&status)), (160, 24));
    assert!(!plain.contains("SNAPSHOTS") && !plain.contains("BACKUP"), "{plain}");
    blkrepl_api::fixture::protect(&mut status.volumes[0]);
    let mut app = App::new(reading(&status));
    for width in [100, 160] {
        assert_shows(&mut app, (width, 24), &["SNAPSHOTS    BACKUP", "2, 12% full  3 h 5 min ago  *n1"]);
    }
    press(&mut app, &[Enter]);
    assert_shows(&mut app, (160, 24), &["the newest is p1, made 5 min ago", "to /mnt/backup"]);
}

#[test]
fn a_mirror_shows_both_sites_and_which_way_the_data_goes() {
    let mut status = cluster(1);
    let mut app = App::new(reading(&status));
    assert!(!screen(&mut app, (80, 24)).contains("Mirrors"));
    status.mirrors = vec![mirror(MirrorRole::Source, Some(45))];
    app.take(reading(&status));
    assert_shows(&mut app, (80, 24), &["shop    on time  source     --->  standby   45 s old"]);
    status.mirrors = vec![mirror(MirrorRole::Standby, Some(900))];
    app.take(reading(&status));
    assert_shows(&mut app, (80, 24), &["v00     standby", "! shop    behind  standby    <---  source"]);
    status.mirrors[0].link.node = None;
    app.take(reading(&status));
    assert_shows(&mut app, (80, 24), &["-//-", "link down"]);
    press(&mut app, &[End, Enter]);
    assert_shows(&mut app, (120, 24), &["source (b1, b2)", "last heard 1 s ago"]);
}

#[test]
fn fifty_volumes_scroll_with_trouble_first_and_the_selection_keeps_its_volume() {
    let mut status = cluster(50);
    let mut app = App::new(reading(&status));
    status.volumes[44].serving = false;
    app.take(reading(&status));
    assert_shows(&mut app, (80, 24), &[">X v44     not served", "Volumes 1-", "of 50", "Events on n2"]);
    press(&mut app, &[End]);
    assert_shows(&mut app, (80, 24), &[">  v49", "-50 of 50"]);
    status.volumes[49].serving = false;
    app.take(reading(&status));
    assert_shows(&mut app, (80, 24), &[">X v49"]);
    assert_shows(&mut app, (30, 8), &[">X v49"]);
    assert_eq!(press(&mut app, &[Char('w')]), run(JobKind::Question, "why v49"));
}

#[test]
fn only_a_yes_changes_something_and_just_what_was_asked() {
    let mut status = cluster(2);
    let mut app = App::new(reading(&status));
    for no in [Enter, Esc, Char('n'), Char('q')] {
        assert_eq!(press(&mut app, &[Char('m'), no, Char('y')]), []);
    }
    press(&mut app, &[Down, Char('m')]);
    assert_shows(&mut app, (80, 24), &["Move v01 from n1 to n2?", "blkrepl move v01 --to n2", "y yes"]);
    status.volumes.pop();
    app.take(reading(&status));
    assert_eq!(press(&mut app, &[Char('y'), Char('y')]), run(JobKind::Change, "move v01 --to n2"));
    press(&mut app, &[Esc, Tab, Char('d')]);
    assert_shows(&mut app, (80, 24), &["Drain n1?", "breaks off `blkrepl move v01 --to n2`"]);
    assert_eq!(press(&mut app, &[Char('y')]), run(JobKind::Change, "node drain n1"));
    assert_eq!(press(&mut app, &[Esc, Char('u'), Char('y')]), run(JobKind::Change, "node undrain n1"));
}

#[test]
fn a_service_moves_only_to_a_node_that_may_run_it_and_answers() {
    let mut status = cluster(1);
    let service = serde_json::json!({"name": "db", "state": "running", "node": "n1", "paused": false,
        "possible_nodes": ["n1", "n2"], "failures": [], "history": []});
    status.services.push(serde_json::from_value(service).unwrap());
    let mut app = App::new(reading(&status));
    press(&mut app, &[End, Char('m')]);
    assert_shows(&mut app, (120, 24), &["Move service db from n1 to n2?"]);
    assert_eq!(press(&mut app, &[Down, Char('y')]), run(JobKind::Change, "service move db --to n2"));
    let mut refuses = |status: &StatusView, why: &str| {
        app.take(reading(status));
        assert_eq!(press(&mut app, &[Esc, Char('m'), Char('y')]), []);
        assert_shows(&mut app, (120, 24), &[why]);
    };
    status.nodes[1].reachable = false;
    refuses(&status, "no other node that answers may run it");
    status.services[0].maintenance = true;
    refuses(&status, "cannot move: maintenance mode is on");
    status.services[0].instances = Some(Vec::new());
    refuses(&status, "cannot move: it runs on every node");
}

#[test]
fn a_key_that_cannot_work_says_why() {
    let mut status = cluster(1);
    fail_over(&mut status);
    let mut app = App::new(reading(&status));
    assert_eq!(press(&mut app, &[Char('m'), Char('y')]), []);
    assert_shows(&mut app, (80, 24), &["v00 cannot move: no other copy is in sync"]);
    press(&mut app, &[Esc, Char('d')]);
    assert_shows(&mut app, (80, 24), &["Select a machine first"]);
    app.lost = Some("the node hangs".into());
    assert_eq!(press(&mut app, &[Esc, Tab, Char('d'), Char('y')]), []);
    assert_shows(
        &mut app,
        (80, 24),
        &["LOST  no answer for 7 s; all below is out of date", "does not answer"],
    );
}

#[test]
fn an_interval_is_a_sensible_number_of_seconds() {
    assert_eq!(parse_interval("0.5").unwrap().as_millis(), 500);
    assert_eq!(parse_interval("5s").unwrap(), parse_interval("5").unwrap());
    for bad in ["0", "-1", "NaN", "inf", "1e9", "5h", ""] {
        assert!(parse_interval(bad).is_err(), "{bad}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn no_size_key_or_text_breaks_the_view_or_reaches_the_terminal_as_a_command(
        size in (0..130u16, 0..40u16),
        volumes in 0..14usize,
        text in "(\\PC|[\\x00-\\x1f\\x7f-\\x9f]){0,120}",
        keys in prop::collection::vec(
            prop::sample::select([vec![Tab, End, Enter, Esc], "jkgwmduoey?".chars().map(Char).collect()].concat()),
            0..8,
        ),
    ) {
        let mut status = cluster(volumes);
        status.nodes[0].refused = Some(text.clone());
        status.volumes.iter_mut().for_each(|volume| volume.name += &text);
        status.mirrors.push(MirrorView { trouble: Some(text.clone()), ..mirror(MirrorRole::Leaving, None) });
        let mut app = App::new(Reading { events: vec![event("failed", None, &text)], ..reading(&status) });
        for key in keys {
            press(&mut app, &[key]);
            let cells = painted(&mut app, size, Theme { colours: true, unicode: true }).content;
            prop_assert!(!cells.iter().any(|cell| cell.symbol().contains(char::is_control)));
        }
        prop_assert!(screen(&mut app, size).is_ascii());
    }
}

#[test]
fn a_search_narrows_the_list_of_volumes_and_its_letters_are_no_commands() {
    let mut status = cluster(1000);
    status.volumes[700].labels.insert("app".into(), "mq".into());
    resync(&mut status.volumes[3]);
    let mut app = App::new(reading(&status));
    assert_eq!(press(&mut app, &"/app=mq".chars().map(Char).collect::<Vec<_>>()), []);
    assert_shows(&mut app, (100, 24), &["/app=mq_  1 of 1000 volumes", ">  v700", "degraded: v03"]);
    app.take(reading(&status));
    assert_eq!(press(&mut app, &[Enter, Char('w')]), run(JobKind::Question, "why v700"));
    press(&mut app, &[Esc, Esc]);
    assert_eq!(app.volumes().count(), 1000);
    app.narrow(blkrepl_api::filter::VolumeFilter { trouble: true, ..Default::default() });
    assert_shows(&mut app, (100, 24), &["1 of 1000 volumes", ">! v03"]);
}

#[test]
fn of_64_nodes_a_small_screen_shows_the_dead_one_with_its_zone_and_the_silent_hosts() {
    let mut status = cluster(20);
    for id in 4..=64 {
        let name = format!("n{id}");
        let zone = Some(format!("rack{}", id % 4));
        status.nodes.push(blkrepl_api::NodeView {
            id,
            name,
            zone,
            reachable: id != 59,
            ..status.nodes[1].clone()
        });
    }
    let host =
        |at| blkrepl_api::hosts::HostView { name: format!("h{at:03}"), silent_s: (at == 700).then_some(9) };
    status.hosts = (0..1000).map(host).collect();
    let texts = [" X n59   down   rack3", "of 64", "1000 hosts, 1 silent: h700 for 9 s", "v00"];
    assert_shows(&mut App::new(reading(&status)), (80, 24), &texts);
}
