//! Charts for the report page, as inline SVG.
//!
//! Ink and grid take their colours from the page's style sheet, so that one drawing works in light and dark
//! mode. The colours of the series can be distinguished in both.

use super::{
    model::Run,
    number::{format_thousands, micros},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use hdrhistogram::{Histogram, serialization::Deserializer};
use maud::{Markup, PreEscaped, html};
use plotters::{
    coord::{
        combinators::WithKeyPoints,
        ranged1d::{AsRangedCoord, ValueFormatter},
    },
    element::DashedPathElement,
    prelude::*,
    style::text_anchor,
};
use std::{error::Error, iter};

/// The elements that `plotters` cannot draw, such as marks with tooltips.
type Overlay = Result<Markup, Box<dyn Error>>;
type Chart<'a, 'b, X, Y> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<X, Y>>;

/// The range of an axis, the most labels that it gets, and their format.
pub(super) struct Axis<'a, R>(pub R, pub usize, pub &'a dyn Fn(f64) -> String);

/// More labels on one axis would overlap.
const LABELS_MAX: usize = 11;

/// Two charts fit side by side on a desktop, and one is still legible on a phone.
pub(super) const CHART_SIZE: (u32, u32) = (520, 340);
/// The size of labels for plotters, which draws them a fifth smaller.
const FONT: (&str, u32) = ("sans-serif", 17);
const GRID_COLOUR: RGBColor = RGBColor(128, 128, 128);
const FAULT_COLOUR: RGBColor = RGBColor(204, 68, 68);

/// Algorithms with a fixed colour, in the order of [`PALETTE`].
const FIXED_COLOUR_ALGORITHMS: [&str; 9] = [
    "raft",
    "paxos",
    "multipaxos",
    "twophase",
    "threephase",
    "etcd",
    "echo",
    "unreplicated",
    "unreplicated-sync",
];

/// The colours of [`FIXED_COLOUR_ALGORITHMS`], then those of all other algorithms.
const PALETTE: [(u8, u8, u8); 12] = [
    (51, 119, 204),
    (221, 119, 17),
    (34, 153, 85),
    (170, 85, 187),
    (204, 68, 102),
    (0, 153, 170),
    (150, 150, 150),
    (104, 120, 140),
    (150, 115, 90),
    (187, 153, 0),
    (119, 102, 238),
    (130, 160, 40),
];

/// Dash patterns, as the pixels of a dash and of a gap. Each load of an algorithm gets the next
/// pattern, cyclically.
const DASH_PATTERNS: [Option<(i32, i32)>; 8] = [
    None,
    Some((9, 5)),
    Some((2, 4)),
    Some((20, 4)),
    Some((3, 11)),
    Some((12, 12)),
    Some((5, 2)),
    Some((6, 18)),
];

/// How a series is drawn.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Style {
    /// The colour index, shared by all series of one algorithm.
    pub(super) hue: usize,
    /// The dash pattern, which differs for each load of the algorithm.
    pub(super) dash_index: usize,
}

impl Style {
    /// A solid line in the colour of an algorithm, which is the same in every report.
    pub(super) fn of(algorithm: &str) -> Self {
        let colour_index = FIXED_COLOUR_ALGORITHMS.iter().position(|name| *name == algorithm);
        let hash = algorithm.bytes().map(usize::from).sum::<usize>();
        let hue = colour_index.unwrap_or(
            FIXED_COLOUR_ALGORITHMS.len() + hash % (PALETTE.len() - FIXED_COLOUR_ALGORITHMS.len()),
        );
        Self { hue, dash_index: 0 }
    }

    /// The style for one more series of an algorithm, given the styles in use.
    pub(super) fn next(algorithm: &str, used_styles: impl Iterator<Item = Self>) -> Self {
        let hue = Self::of(algorithm).hue;
        let dash_index = used_styles.filter(|style| style.hue == hue).count();
        Self { hue, dash_index }
    }

    /// A point of a series. It takes its colour from the enclosing element.
    pub(super) fn marker(self, x: f64, y: f64) -> Markup {
        const SHAPES: [&str; 4] = [
            "m-4 0a4 4 0 1 0 8 0a4 4 0 1 0 -8 0",
            "m-4 -4h8v8h-8z",
            "m0 -5l5 9h-10z",
            "m0 -5l5 5l-5 5l-5 -5z",
        ];
        let is_hollow = self.dash_index / SHAPES.len() % 2 == 1;
        html! {
            path d={ "M" (x) " " (y) (SHAPES[self.dash_index % SHAPES.len()]) } fill=[is_hollow.then_some("none")] {}
        }
    }

    /// A piece of the line for a legend, starting at a point.
    pub(super) fn sample(self, x: f64, y: f64, has_marker: bool) -> Markup {
        html! { g stroke=(self.colour()) fill=(self.colour()) {
            line x1=(x) y1=(y) x2=(x + 44.0) y2=(y) stroke-width="2" stroke-dasharray=(self.dashes()) {}
            @if has_marker { (self.marker(x + 22.0, y)) }
        } }
    }

    /// The style as a CSS background for a line.
    pub(super) fn css(self) -> String {
        let colour = self.colour();
        match DASH_PATTERNS[self.dash_index % DASH_PATTERNS.len()] {
            None => colour,
            Some((dash, gap)) => format!(
                "repeating-linear-gradient(90deg, {colour} 0 {dash}px, transparent 0 {}px)",
                dash + gap
            ),
        }
    }

    pub(super) fn rgb(self) -> RGBColor {
        let (r, g, b) = PALETTE[self.hue % PALETTE.len()];
        RGBColor(r, g, b)
    }

    /// A dot on its line: filled for the first load of an algorithm, a ring for others.
    fn dot(self) -> ShapeStyle {
        match self.dash_index {
            0 => self.rgb().filled(),
            _ => self.rgb().stroke_width(2),
        }
    }

    /// The colour of a stroke in SVG.
    pub(super) fn colour(self) -> String {
        let (r, g, b) = PALETTE[self.hue % PALETTE.len()];
        format!("rgb({r},{g},{b})")
    }

    /// The dashes of a stroke in SVG.
    pub(super) fn dashes(self) -> String {
        match DASH_PATTERNS[self.dash_index % DASH_PATTERNS.len()] {
            None => "none".to_owned(),
            Some((dash, gap)) => format!("{dash} {gap}"),
        }
    }

    /// A line through these points.
    pub(super) fn line<'a>(
        self,
        points: Vec<(f64, f64)>,
        stroke: ShapeStyle,
    ) -> iter::Once<DynElement<'static, SVGBackend<'a>, (f64, f64)>> {
        iter::once(match DASH_PATTERNS[self.dash_index % DASH_PATTERNS.len()] {
            None => PathElement::new(points, stroke).into_dyn(),
            Some((dash, gap)) => DashedPathElement::new(points, dash, gap, stroke).into_dyn(),
        })
    }
}

/// A logarithmic axis for response times that starts and ends at a label. The default labels of
/// `plotters` are powers of ten, and often none is in range.
#[inline]
fn latency_axis(lowest_us: f64, highest_us: f64) -> WithKeyPoints<LogCoord<f64>> {
    // Room for the dots.
    let (low_us, high_us) = (lowest_us.max(1.0) * 0.9, highest_us.max(1.0) * 1.1);
    // More labels would overlap.
    let steps: &[f64] = match high_us / low_us < 1e4 {
        true => &[1.0, 2.0, 5.0],
        false => &[1.0],
    };
    let labels: Vec<f64> =
        (0..19).flat_map(|power| steps.iter().map(move |step| step * 10_f64.powi(power))).collect();
    let first_index = labels.partition_point(|label| *label <= low_us);
    let last_index = labels.partition_point(|label| *label < high_us);
    let labels = &labels[first_index.saturating_sub(1)..=last_index.min(labels.len() - 1)];
    let range = labels[0]..labels[labels.len() - 1];
    range.log_scale().with_key_points(labels.to_vec())
}

/// Response time by percentile, on an axis where each further nine takes the same width. `None` if
/// no run has a readable histogram.
#[inline]
pub(super) fn latency(runs: &[(Style, &Run)]) -> Option<String> {
    let curves: Vec<_> =
        runs.iter().filter_map(|(style, run)| Some((*style, quantiles(&run.histogram)?))).collect();
    let points = || curves.iter().flat_map(|(_, points)| points.iter().copied());
    let y_max = points().map(|(_, y)| y).reduce(f64::max)?;
    let y_min = points().map(|(_, y)| y).reduce(f64::min)?;
    let x_max = points().map(|(x, _)| x).reduce(f64::max)?.max(100.0);
    let x_axis = Axis((1.0..x_max).log_scale(), LABELS_MAX, &percentile_label);
    let y_axis = Axis(latency_axis(y_min, y_max), LABELS_MAX, &micros);
    render_svg("Response time by percentile", (0, 0), x_axis, y_axis, |chart| {
        for (style, points) in curves {
            chart.draw_series(style.line(points, style.rgb().stroke_width(2)))?;
        }
        Ok(html! {})
    })
}

/// The share of the timeline's height that the bar of one outage takes, with its gap.
const OUTAGE_LANE_SHARE: f64 = 0.055;
/// The labels of more outages of one run would overlap.
const LABELLED_OUTAGES_MAX: usize = 3;

/// Operations per second over time, with a mark at each fault and a bar for each outage.
#[inline]
pub(super) fn throughput(runs: &[(Style, &Run)]) -> Option<String> {
    let points = || runs.iter().flat_map(|(_, run)| &run.timeline);
    let all_rates = runs.iter().flat_map(|(_, run)| rates(run));
    let runs_with_faults = || runs.iter().filter(|(_, run)| !run.faults.is_empty());
    // The bars are above the lines, below the labels of the faults.
    let lane_count = runs_with_faults().count() as f64;
    let lane_share = OUTAGE_LANE_SHARE.min(0.45 / lane_count);
    let highest_rate = all_rates.map(|(_, rate)| rate).reduce(f64::max)?.max(1.0);
    let y_max = highest_rate / (0.9 - lane_count * lane_share);
    let x_max = f64::from(points().map(|point| point.second).max()? + 1);
    let format_seconds = |x: f64| format!("{x:.0} s");
    let x_axis = Axis(0.0..x_max, (x_max as usize + 1).min(LABELS_MAX), &format_seconds);
    let y_axis = Axis(0.0..y_max, LABELS_MAX, &format_thousands);
    let name = "Operations per second over time, with the faults";
    render_svg(name, (0, 0), x_axis, y_axis, |chart| {
        for (style, run) in runs {
            let points: Vec<_> = rates(run).collect();
            if let [only_point] = points[..] {
                // A line through a single point is invisible, so draw a dot.
                chart.draw_series(iter::once(Circle::new(only_point, 5, style.dot())))?;
            }
            chart.draw_series(style.line(points, style.rgb().stroke_width(2)))?;
        }
        for (lane_index, (style, run)) in runs_with_faults().enumerate() {
            let middle_y = y_max * (0.93 - (lane_index as f64 + 0.5) * lane_share);
            let (upper_y, lower_y) =
                (middle_y + y_max * lane_share * 0.3, middle_y - y_max * lane_share * 0.3);
            for fault in run.faults.iter().filter(|fault| !fault.effective_outage_ms().is_nan()) {
                let end_s = fault.at_s + (fault.effective_outage_ms() / 1e3).max(x_max / 200.0);
                let corners = [(fault.at_s, upper_y), (end_s.min(x_max), lower_y)];
                chart.draw_series(iter::once(Rectangle::new(corners, style.rgb().filled())))?;
                if run.faults.len() > LABELLED_OUTAGES_MAX {
                    continue;
                }
                let (x, side) = match end_s < 0.8 * x_max {
                    true => (end_s + x_max / 100.0, text_anchor::HPos::Left),
                    false => (fault.at_s - x_max / 100.0, text_anchor::HPos::Right),
                };
                let font = TextStyle::from(FONT)
                    .pos(text_anchor::Pos::new(side, text_anchor::VPos::Center));
                let label = super::summary::format_outage(run, fault, fault.effective_outage_ms());
                chart.draw_series(iter::once(Text::new(label, (x, middle_y), font)))?;
            }
        }
        let mut previous_label = None;
        for (at_s, label) in fault_marks(runs) {
            let line = vec![(at_s, 0.0), (at_s, y_max)];
            chart.draw_series(DashedLineSeries::new(line, 4, 4, FAULT_COLOUR.stroke_width(1)))?;
            if previous_label.replace(label.clone()).as_ref() == Some(&label) {
                continue;
            }
            let side = match at_s < 0.7 * x_max {
                true => text_anchor::HPos::Left,
                false => text_anchor::HPos::Right,
            };
            let style = FONT.into_font().color(&FAULT_COLOUR);
            let style = style.pos(text_anchor::Pos::new(side, text_anchor::VPos::Top));
            chart.draw_series(iter::once(Text::new(label, (at_s, y_max), style)))?;
        }
        Ok(html! {})
    })
}

/// The midpoint and throughput of each step of a run, or else of each second. The last second may
/// be partial.
fn rates(run: &Run) -> impl Iterator<Item = (f64, f64)> {
    let progress = run.progress.as_ref().filter(|progress| progress.step_ms > 0);
    let step_rates = progress.into_iter().flat_map(|progress| {
        let step_s = f64::from(progress.step_ms) / 1e3;
        let operations = progress.operations.iter().enumerate();
        operations
            .map(move |(index, count)| ((index as f64 + 0.5) * step_s, *count as f64 / step_s))
    });
    let timeline_points = run.timeline.iter().filter(move |_| progress.is_none());
    step_rates.chain(timeline_points.map(|point| {
        let second = f64::from(point.second);
        let length_s = (run.seconds - second).clamp(0.1, 1.0);
        (second + length_s / 2.0, point.operations as f64 / length_s)
    }))
}

/// Where faults were injected. Runs differ by milliseconds, so each fault is marked once.
fn fault_marks(runs: &[(Style, &Run)]) -> Vec<(f64, String)> {
    let mut marks: Vec<(f64, String)> = Vec::new();
    for fault in runs.iter().flat_map(|(_, run)| &run.faults) {
        let (at_s, name) = (fault.at_s, format!("{} {}", fault.kind, fault.target));
        let is_duplicate = |(other_at_s, other_name): &(f64, String)| {
            (other_at_s - at_s).abs() < 0.1 && *other_name == name
        };
        if !marks.iter().any(is_duplicate) {
            marks.push((at_s, name));
        }
    }
    marks
}

/// One algorithm under one load: operations per second, and the median and 99th percentile of response time
/// in microseconds.
pub(super) type Point = (f64, f64, f64);

/// Response time over throughput: a dot for the median, and a line up to the 99th percentile. Loads of one
/// series are joined in their order. `None` when there is no point.
#[inline]
pub(super) fn latency_over_throughput(series: &[(Style, Vec<Point>)]) -> Option<String> {
    let points = || series.iter().flat_map(|(_, points)| points);
    let x_max = points().map(|point| point.0).reduce(f64::max)? * 1.1;
    let y_max = points().map(|point| point.2).reduce(f64::max)?;
    let y_min = points().map(|point| point.1).reduce(f64::min)?;
    let format_rate = |x: f64| format!("{} /s", format_thousands(x));
    let x_axis = Axis(0.0..x_max.max(1.0), 5, &format_rate);
    let y_axis = Axis(latency_axis(y_min, y_max), LABELS_MAX, &micros);
    render_svg("Response time over throughput", (0, 0), x_axis, y_axis, |chart| {
        for (style, points) in series {
            let colour = style.rgb();
            let medians: Vec<_> = points.iter().map(|(x, median, _)| (*x, *median)).collect();
            chart.draw_series(style.line(medians.clone(), colour.stroke_width(1)))?;
            for &(x, median, p99) in points {
                let whisker = vec![(x, median), (x, p99)];
                chart.draw_series(style.line(whisker, colour.mix(0.6).stroke_width(2)))?;
            }
            let dots = medians.into_iter();
            chart.draw_series(dots.map(|centre| Circle::new(centre, 5, style.dot())))?;
        }
        Ok(html! {})
    })
}

/// Points (1 ÷ share that is slower, microseconds); `None` when the histogram is empty or damaged.
#[inline]
fn quantiles(encoded_histogram: &str) -> Option<Vec<(f64, f64)>> {
    let bytes = STANDARD.decode(encoded_histogram).ok()?;
    let histogram: Histogram<u64> = Deserializer::new().deserialize(&mut &bytes[..]).ok()?;
    let count = histogram.len();
    let points = histogram.iter_quantiles(8).map(|value| {
        // Plot the slowest operation at 1/count, because its quantile of 1 is off the axis.
        let slower_share = (1.0 - value.quantile()).max(1.0 / count as f64);
        (1.0 / slower_share, value.value_iterated_to() as f64)
    });
    (count > 0).then(|| points.collect())
}

/// 1 → `0 %`, 10 → `90 %`, 1000 → `99.9 %`.
fn percentile_label(inverse_tail_share: f64) -> String {
    let nines = inverse_tail_share.log10().round() as usize;
    format!("{:.*} %", nines.saturating_sub(2), 100.0 * (1.0 - 1.0 / inverse_tail_share))
}

/// Rows of charts as a file of their own: on white, with the legend below. Charts of a sweep have a
/// note, and markers in the legend.
pub(super) fn standalone_svg(
    rows: &[Vec<String>],
    legend: &[(Style, String)],
    note: Option<&str>,
) -> String {
    const LINE_HEIGHT: usize = 20;
    const MARGIN: usize = 20;
    let (chart_width, chart_height) = (CHART_SIZE.0 as usize, CHART_SIZE.1 as usize);
    // A character is at most about 8 pixels wide.
    let longest_name_chars = legend.iter().map(|(_, name)| name.chars().count()).max();
    let entry_width = 70 + 8 * longest_name_chars.unwrap_or(0);
    let column_count = rows.iter().map(Vec::len).max().unwrap_or(1);
    let note_width = note.map_or(0, |note| 7 * note.chars().count());
    let width = (column_count * chart_width).max(MARGIN + entry_width.max(note_width));
    let entries_per_line = (width - MARGIN) / entry_width;
    let legend_top = rows.len() * chart_height + LINE_HEIGHT;
    let legend_bottom = legend_top + LINE_HEIGHT * legend.len().div_ceil(entries_per_line);
    let height = legend_bottom + LINE_HEIGHT / 2 + note.map_or(0, |_| LINE_HEIGHT / 2);
    let position_chart = |row: usize, column: usize, chart: &str| {
        // A nested chart would fill the whole file unless it has a size.
        let (x, y) = (column * chart_width, row * chart_height);
        let svg_tag =
            format!("<svg x=\"{x}\" y=\"{y}\" width=\"{chart_width}\" height=\"{chart_height}\"");
        PreEscaped(chart.replacen("<svg", &svg_tag, 1))
    };
    let svg_markup = html! {
        svg xmlns="http://www.w3.org/2000/svg" width=(width) height=(height)
            viewBox={ "0 0 " (width) " " (height) } font-family="sans-serif" font-size="13" {
            rect width="100%" height="100%" fill="white" {}
            @for (row, charts) in rows.iter().enumerate() {
                @for (column, chart) in charts.iter().enumerate() { (position_chart(row, column, chart)) }
            }
            @for (entry_index, (style, name)) in legend.iter().enumerate() {
                @let (x, y) = (MARGIN + entry_index % entries_per_line * entry_width, legend_top + entry_index / entries_per_line * LINE_HEIGHT);
                (style.sample(x as f64, y as f64, note.is_some()))
                text x=(x + 52) y=(y + 4) { (name) }
            }
            @if let Some(note) = note { text x=(MARGIN) y=(legend_bottom + 6) fill="#555" { (note) } }
        }
    };
    svg_markup.into_string() + "\n"
}

/// Renders a chart. `name` is its label for screen readers; the figures are in the page's tables.
/// `top_margin` and `bottom_margin` are the pixels to leave free for captions.
#[inline]
pub(super) fn render_svg<X, Y>(
    name: &str,
    (top_margin, bottom_margin): (u32, u32),
    Axis(x, x_label_count, format_x): Axis<'_, X>,
    Axis(y, y_label_count, format_y): Axis<'_, Y>,
    draw: impl FnOnce(&mut Chart<'_, '_, X::CoordDescType, Y::CoordDescType>) -> Overlay,
) -> Option<String>
where
    X: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
    Y: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>,
{
    let mut text = String::new();
    let overlay = {
        let root = SVGBackend::with_string(&mut text, CHART_SIZE).into_drawing_area();
        let mut chart = ChartBuilder::on(&root)
            .margin(10)
            .margin_top(10 + top_margin)
            .margin_right(30)
            .x_label_area_size(30 + bottom_margin)
            .y_label_area_size(76)
            .build_cartesian_2d(x, y)
            .ok()?;
        chart
            .configure_mesh()
            .light_line_style(TRANSPARENT)
            .bold_line_style(GRID_COLOUR.mix(0.3))
            .axis_style(GRID_COLOUR)
            .label_style(FONT)
            .x_labels(x_label_count)
            .y_labels(y_label_count)
            .x_label_formatter(&|x| format_x(*x))
            .y_label_formatter(&|y| format_y(*y))
            .draw()
            .ok()?;
        let overlay = draw(&mut chart).ok()?;
        root.present().ok()?;
        overlay
    };
    text.insert_str(text.rfind("</svg>")?, &overlay.into_string());
    let label = format!(" role=\"img\" aria-label=\"{name}\"");
    // Inline SVG needs no namespace. Without it, the page contains no URL at all.
    let text = text.replacen(" xmlns=\"http://www.w3.org/2000/svg\"", &label, 1);
    let (width, height) = CHART_SIZE;
    Some(text.replacen(&format!("width=\"{width}\" height=\"{height}\""), "", 1))
}
