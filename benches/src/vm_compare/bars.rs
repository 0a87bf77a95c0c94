//! The counts as an SVG picture: a group of bars for each load. Each group has a scale of its own, because the loads
//! differ by a factor of a thousand.

use std::fmt::Write;

use super::counts::Counts;

const WIDTH: f64 = 720.0;
/// Where the bars begin, and the length of the longest one of a group.
const LEFT: f64 = 150.0;
const BAR_LEN_MAX: f64 = 410.0;
/// Height of a bar with the gap below it, and of the title.
const LINE: f64 = 14.0;
const TOP: f64 = 40.0;
const COLOURS: [&str; 5] = ["#999999", "#d1495b", "#1b6ca8", "#5a9bcb", "#a3c6e2"];

/// The picture, on a white ground.
pub(super) fn svg(counts: &Counts) -> String {
    let mut body = String::new();
    let mut y = TOP;
    for (load, row) in &counts.loads {
        let most = row.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
        // Writing to a string does not fail.
        let _ =
            writeln!(body, r#"<text x="{}" y="{}" text-anchor="end">{load}</text>"#, LEFT - 8.0, y + 10.0);
        for ((count, system), colour) in row.iter().zip(&counts.systems).zip(COLOURS.iter().cycle()) {
            let len = BAR_LEN_MAX * count / most;
            let _ = writeln!(
                body,
                "<rect x=\"{LEFT}\" y=\"{y}\" width=\"{len:.1}\" height=\"12\" fill=\"{colour}\"/>\
                 <text x=\"{:.1}\" y=\"{}\">{system}: {count:.0}</text>",
                LEFT + len + 6.0,
                y + 10.0
            );
            y += LINE;
        }
        y += LINE;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {y}\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<rect width=\"{WIDTH}\" height=\"{y}\" fill=\"#fff\"/>\n\
         <text x=\"16\" y=\"22\" font-size=\"14\">Thousands of instructions for each request. Shorter is better; each \
         load has its own scale.</text>\n{body}</svg>\n"
    )
}
