//! Draws a [`Sweep`]. The values of the setting are evenly spaced, because lists such as `1,8,64`
//! and `0,0.5,0.99` fit neither a linear nor a logarithmic axis.

use super::{Figure, Panel, Series, Sweep};
use crate::{
    report::{
        chart::{SIZE, Style, alone},
        conditions::phrase,
        model::Setting,
        number::grouped,
    },
    statistics::median,
};
use maud::{Markup, html};

const LEFT: f64 = 72.0;
const RIGHT: f64 = SIZE.0 as f64 - 12.0;
const TOP: f64 = 52.0;
const BOTTOM: f64 = SIZE.1 as f64 - 46.0;
/// Positive values that span more than this factor get a logarithmic axis.
const LINEAR_SPAN: f64 = 20.0;
/// A logarithmic axis ends here. Smaller values are drawn at the tick for zero.
const SMALLEST: f64 = 0.01;

/// The median of the repetitions at one value of the setting, and their range.
struct Point {
    /// The index of the value.
    position: usize,
    median: f64,
    range: (f64, f64),
    is_livelocked: bool,
}

fn points(panel: &Panel<'_>, series: &Series<'_>, figure: Figure) -> Vec<Point> {
    let point = |(position, value): (usize, &f64)| {
        let group = series.at(*value).filter(|group| group.is_valid())?;
        let samples = group.runs.iter().map(|run| figure.of(run));
        let mut samples: Vec<_> = samples.filter(|sample| sample.is_finite()).collect();
        samples.sort_by(f64::total_cmp);
        Some(Point {
            position,
            median: median(&samples)?,
            range: (*samples.first()?, *samples.last()?),
            is_livelocked: group.livelocks() > 0,
        })
    };
    panel.values.iter().enumerate().filter_map(point).collect()
}

/// The vertical axis. Its ticks are evenly spaced; a logarithmic axis may start with a tick for zero.
struct Axis {
    ticks: Vec<f64>,
    is_logarithmic: bool,
}

impl Axis {
    fn covering(values: &[f64]) -> Self {
        let highest = values.iter().copied().fold(0.0, f64::max);
        let positive = values.iter().copied().filter(|value| *value >= SMALLEST);
        let lowest = positive.fold(highest, f64::min);
        if highest > LINEAR_SPAN * lowest {
            let powers = lowest.log10().floor() as i32..=highest.log10().ceil() as i32;
            let zero = values.iter().any(|value| *value < SMALLEST).then_some(0.0);
            return Self {
                ticks: zero
                    .into_iter()
                    .chain(powers.map(|p| 10_f64.powi(p)))
                    .collect(),
                is_logarithmic: true,
            };
        }
        let highest = if highest < 5.0 * SMALLEST {
            1.0
        } else {
            highest
        };
        let unit = 10_f64.powf((highest / 5.0).log10().floor());
        let mut steps = [1.0, 2.0, 5.0].into_iter().map(|step| step * unit);
        let step = steps
            .find(|step| highest <= 5.0 * step)
            .unwrap_or(10.0 * unit);
        let ticks = 0..=(highest / step).ceil() as u32;
        Self {
            ticks: ticks.map(|tick| f64::from(tick) * step).collect(),
            is_logarithmic: false,
        }
    }

    fn y(&self, value: f64) -> f64 {
        let intervals = (self.ticks.len() - 1) as f64;
        let top = self.ticks[self.ticks.len() - 1];
        let below_top = match self.is_logarithmic {
            true if value < SMALLEST => 1.0,
            true => (top / value).log10() / intervals,
            false => 1.0 - value / top,
        };
        (TOP + below_top * (BOTTOM - TOP)).round()
    }
}

/// One figure of one panel as an `svg` element. None if the figure was not measured.
pub(in crate::report) fn chart(axis: Setting, panel: &Panel<'_>, figure: Figure) -> Option<String> {
    let series = panel.series.iter();
    let series: Vec<_> = series.map(|s| (s, points(panel, s, figure))).collect();
    let all = series.iter().flat_map(|(_, points)| points);
    let values: Vec<_> = all
        .flat_map(|point| [point.range.0, point.range.1])
        .collect();
    if values.is_empty() {
        return None;
    }
    let vertical = Axis::covering(&values);
    let step = (RIGHT - LEFT) / panel.values.len() as f64;
    let tick = |position: usize| (LEFT + (position as f64 + 0.5) * step).round();
    // Series are shifted a little, so that equal values do not hide each other.
    let x = |number: usize, point: &Point| {
        tick(point.position) + 3.0 * (number as f64 - (series.len() - 1) as f64 / 2.0)
    };
    let scale = if vertical.is_logarithmic {
        ", log scale"
    } else {
        ""
    };
    let name = format!("{} by {}", figure.title(), axis.label());
    // A long caption shrinks to fit. A character is about 0.6 of the font size wide.
    let caption_size = (RIGHT / (0.6 * panel.caption.chars().count() as f64))
        .floor()
        .min(14.0);
    let chart = html! {
        svg viewBox={ "0 0 " (SIZE.0) " " (SIZE.1) } role="img" aria-label=(name)
            font-family="sans-serif" font-size="14" {
            text x="8" y="18" font-weight="bold" { (figure.title()) (scale) }
            text x="8" y="36" font-size=(caption_size) { (panel.caption) }
            @for value in &vertical.ticks {
                @let y = vertical.y(*value);
                line x1=(LEFT) x2=(RIGHT) y1=(y) y2=(y) stroke="#808080" opacity="0.3" {}
                text x=(LEFT - 6.0) y=(y + 5.0) text-anchor="end" { (figure.text(*value)) }
            }
            @for (position, value) in panel.values.iter().enumerate() {
                text x=(tick(position)) y=(BOTTOM + 22.0) text-anchor="middle" {
                    @if value.fract() == 0.0 { (grouped(*value)) } @else { (value) }
                }
            }
            text x=((LEFT + RIGHT) / 2.0) y=(BOTTOM + 40.0) text-anchor="middle" {
                (axis.label()) @if axis == Setting::Payload { " (bytes)" }
            }
            @for (number, (series, points)) in series.iter().enumerate() {
                @let colour = series.style.colour();
                polyline fill="none" stroke=(colour) stroke-width="2" stroke-dasharray=(series.style.dashes())
                    points={ @for point in points { (x(number, point)) "," (vertical.y(point.median)) " " } } {}
                @for point in points {
                    @let x = x(number, point);
                    g stroke=(colour) fill=(colour) {
                        title {
                            (series.name) ", " (phrase(axis, panel.values[point.position])) ": "
                            (figure.text(point.median))
                        }
                        line x1=(x) x2=(x) y1=(vertical.y(point.range.0)) y2=(vertical.y(point.range.1)) {}
                        (mark(series.style, point, x, vertical.y(point.median)))
                    }
                }
            }
        }
    };
    Some(chart.into_string())
}

fn mark(style: Style, point: &Point, x: f64, y: f64) -> Markup {
    html! {
        @if point.is_livelocked {
            path d={ "M" (x) " " (y) "m-6 -6l12 12m0 -12l-12 12" } stroke-width="3" {}
        } @else {
            (style.marker(x, y))
        }
    }
}

/// All panels as one file, with a row of charts for each.
pub(in crate::report) fn file(sweep: &Sweep<'_>, figures: &[Figure]) -> Option<String> {
    let row = |panel| {
        let charts = figures
            .iter()
            .map(|figure| chart(sweep.axis, panel, *figure));
        Some(charts.flatten().collect::<Vec<_>>()).filter(|row| !row.is_empty())
    };
    let rows: Vec<_> = sweep.panels.iter().filter_map(row).collect();
    (!rows.is_empty()).then(|| alone(&rows, &sweep.key, Some(&sweep.note())))
}
