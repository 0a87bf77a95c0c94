//! Many volumes as a short text: trouble first, and the volumes that are alike in one line.

use std::collections::BTreeMap;

use crate::health::{ALIKE_MAX, Severity, listed};
use crate::overview::load::Loads;
use crate::overview::{Overview, VolumeSummary};
use crate::size::bytes;
use crate::table::table;
use crate::{StatusView, VolumeView};

/// Most lines of volumes with trouble.
const LINES_MAX: usize = 20;

/// The volumes that `is_shown` selects, summed up. `in_full` gives the text of one volume.
pub(crate) fn volumes(
    status: &StatusView,
    is_shown: impl Fn(&VolumeView) -> bool,
    in_full: impl Fn(&VolumeView) -> String,
) -> String {
    let shown: BTreeMap<_, _> = status.volumes.iter().filter(|v| is_shown(v)).map(|v| (&v.name, v)).collect();
    let overview = Overview::of(status, &Loads::new());
    let volumes = || overview.volumes.iter().filter(|volume| shown.contains_key(&volume.name));
    let mut groups = Vec::<Vec<_>>::new();
    let mut places = BTreeMap::new();
    for volume in volumes() {
        let at = *places.entry((volume.state, copies(volume))).or_insert(groups.len());
        groups.resize_with(groups.len().max(at + 1), Vec::new);
        groups[at].push(volume);
    }
    let (troubled, good): (Vec<_>, Vec<_>) =
        groups.iter().partition(|group| group[0].level > Severity::Good || !copies(group[0]).is_empty());
    let (told, untold) = troubled.split_at(troubled.len().min(LINES_MAX));
    let mut rows: Vec<_> = told.iter().map(|group| row(group, group[0].state, copies(group[0]))).collect();
    let others: Vec<_> = untold.iter().copied().flatten().copied().collect();
    rows.extend((!others.is_empty()).then(|| row(&others, "other trouble", "various".into())));
    rows.extend(good.iter().map(|group| row(group, group[0].state, "in sync".into())));
    let mut out = format!("\n{}", table(&["VOLUMES", "STATE", "COPIES", "SIZE", "LACKS", "NAMES"], &rows));
    let mut primaries = BTreeMap::<_, usize>::new();
    volumes()
        .filter_map(|volume| volume.primary.as_ref())
        .for_each(|node| *primaries.entry(node).or_default() += 1);
    let primaries: Vec<_> = primaries.iter().map(|(node, count)| format!("{count} on {node}")).collect();
    out.extend((!primaries.is_empty()).then(|| format!("  primaries: {}\n", primaries.join(", "))));
    out.extend(told.iter().take(ALIKE_MAX).map(|group| in_full(shown[&group[0].name])));
    out + &format!(
        "\n{} volumes are summed up. `blkrepl volume list` lists them, and `blkrepl status --all` shows each.\n\
         Both take filters: --trouble, --label KEY=VALUE, or names such as 'db*'.\n",
        shown.len()
    )
}

/// The copies that are not simply in sync, as in `n1 away`.
fn copies(volume: &VolumeSummary) -> String {
    let odd = volume.copies.iter().filter(|copy| copy.level > Severity::Good);
    odd.map(|copy| format!("{} {}", copy.node, copy.state)).collect::<Vec<_>>().join(", ")
}

fn row(group: &[&VolumeSummary], state: &str, copies: String) -> Vec<String> {
    let size = group.iter().map(|volume| volume.size).fold(0, u64::saturating_add);
    let lacks =
        group.iter().flat_map(|v| &v.copies).filter_map(|copy| copy.lacks).reduce(u64::saturating_add);
    vec![
        group.len().to_string(),
        state.into(),
        if copies.is_empty() { "in sync".into() } else { copies },
        bytes(size),
        lacks.map_or_else(|| "-".into(), bytes),
        listed(&group.iter().map(|volume| &volume.name).collect::<Vec<_>>()),
    ]
}

#[cfg(test)]
mod tests {
    use crate::filter::VolumeFilter;
    use crate::fixture::{cluster, fail_over, resync};
    use crate::health::{self, FEW_VOLUMES_MAX, Risk, judge};
    use crate::render;

    #[test]
    fn few_volumes_are_shown_in_full_and_many_are_summed_up_with_trouble_first() {
        let in_full = |text: &str| text.matches("\nvolume v").count();
        assert_eq!(in_full(&render::status(&cluster(FEW_VOLUMES_MAX))), FEW_VOLUMES_MAX);
        let mut status = cluster(1000);
        status.volumes[500..502].iter_mut().for_each(resync);
        status.volumes[900].serving = false;
        let text = render::status(&status);
        let lines = "\
VOLUMES  STATE       COPIES     SIZE     LACKS  NAMES
1        not served  in sync    1 GiB    -      v900
2        resync      n2 resync  2 GiB    6 MiB  v500, v501
997      served      in sync    997 GiB  -      v00, v01, v02 and 994 more
  primaries: 1000 on n1

volume v900 ";
        assert!(text.contains(lines) && in_full(&text) == 2, "{text}");
        assert_eq!(in_full(&render::selection(&status, &VolumeFilter::default(), true)), 1000);
        let some = render::selection(&status, &VolumeFilter::typed("v1?"), false);
        assert!(some.starts_with("CRITICAL: not served: v900") && in_full(&some) == 10, "{some}");
        let none = render::selection(&status, &VolumeFilter::typed("a=b"), false);
        assert!(none.ends_with("No volume of 1000 is selected.\n"), "{none}");
    }

    #[test]
    fn the_death_of_a_node_with_thousands_of_volumes_fits_on_a_screen() {
        let mut status = cluster(4096);
        fail_over(&mut status);
        let risk = |n| Risk { kind: "one_copy".into(), subject: Some(format!("v{n}")) };
        status.health = Some(judge(&status, None, (0..4096).map(risk).collect()));
        let texts =
            [render::status(&status), health::report(&status), render::node(&status, &status.nodes[0])];
        for (text, says) in texts.iter().zip(["4096     degraded  n1 away", "and 4091 more", "and 4076 more"])
        {
            assert!(text.contains(says) && text.lines().count() <= 30 && text.len() < 2500, "{text}");
        }
    }
}
