//! Draws a [`Sweep`]. The values of the setting are evenly spaced, because lists such as `1,8,64`
//! and `0,0.5,0.99` fit neither a linear nor a logarithmic axis.

use super::{Figure, Panel, Series, Sweep, is_drawn};
use crate::{
    report::{
        chart::{Axis, CHART_SIZE, Style, render_svg, standalone_svg},
        conditions::phrase,
        model::Setting,
        number::format_thousands,
    },
    statistics::median,
};
use maud::{Markup, html};
use plotters::style::Color as _;

const WIDTH: f64 = CHART_SIZE.0 as f64;
/// Positive values that span more than this factor get a logarithmic axis.
const MAX_LINEAR_SPAN: f64 = 20.0;
/// A logarithmic axis ends here. Smaller values are drawn at the tick for zero.
const LOG_AXIS_MIN: f64 = 0.01;

/// The median of the repetitions at one value of the setting, and their range.
struct Point {
    /// The index of the value.
    value_index: usize,
    median: f64,
    range: (f64, f64),
    is_livelocked: bool,
    is_overloaded: bool,
}

fn points(axis: Setting, panel: &Panel<'_>, series: &Series<'_>, figure: Figure) -> Vec<Point> {
    let to_point = |(value_index, value): (usize, &f64)| {
        let group = series.group_at(*value).filter(|group| is_drawn(axis, group))?;
        let samples = group.runs.iter().map(|run| figure.value_of(run));
        let mut samples: Vec<_> = samples.filter(|sample| sample.is_finite()).collect();
        samples.sort_by(f64::total_cmp);
        Some(Point {
            value_index,
            median: median(&samples)?,
            range: (*samples.first()?, *samples.last()?),
            is_livelocked: group.livelock_count() > 0,
            is_overloaded: group.is_overloaded(),
        })
    };
    panel.values.iter().enumerate().filter_map(to_point).collect()
}

/// The vertical axis. Its ticks are evenly spaced; a logarithmic axis may start with a tick for zero.
struct VerticalScale {
    ticks: Vec<f64>,
    is_logarithmic: bool,
}

impl VerticalScale {
    fn covering(values: &[f64]) -> Self {
        let max_value = values.iter().copied().fold(0.0, f64::max);
        let positive_values = values.iter().copied().filter(|value| *value >= LOG_AXIS_MIN);
        let min_positive_value = positive_values.fold(max_value, f64::min);
        if max_value > MAX_LINEAR_SPAN * min_positive_value {
            let powers =
                min_positive_value.log10().floor() as i32..=max_value.log10().ceil() as i32;
            let zero_tick = values.iter().any(|value| *value < LOG_AXIS_MIN).then_some(0.0);
            return Self {
                ticks: zero_tick.into_iter().chain(powers.map(|p| 10_f64.powi(p))).collect(),
                is_logarithmic: true,
            };
        }
        let max_value = if max_value < 5.0 * LOG_AXIS_MIN { 1.0 } else { max_value };
        let unit = 10_f64.powf((max_value / 5.0).log10().floor());
        let mut steps = [1.0, 2.0, 5.0].into_iter().map(|step| step * unit);
        let step = steps.find(|step| max_value <= 5.0 * step).unwrap_or(10.0 * unit);
        let ticks = 0..=(max_value / step).ceil() as u32;
        Self { ticks: ticks.map(|tick| f64::from(tick) * step).collect(), is_logarithmic: false }
    }

    /// The height of a value, counted in ticks.
    fn y(&self, value: f64) -> f64 {
        let interval_count = (self.ticks.len() - 1) as f64;
        let top_tick = self.ticks[self.ticks.len() - 1];
        let share_below_top = match self.is_logarithmic {
            true if value < LOG_AXIS_MIN => 1.0,
            true => (top_tick / value).log10() / interval_count,
            false => 1.0 - value / top_tick,
        };
        (1.0 - share_below_top) * interval_count
    }
}

/// One figure of one panel as an `svg` element. None if the figure was not measured.
pub(in crate::report) fn chart(axis: Setting, panel: &Panel<'_>, figure: Figure) -> Option<String> {
    let series = panel.series.iter();
    let series: Vec<_> = series.map(|s| (s, points(axis, panel, s, figure))).collect();
    let all_points = series.iter().flat_map(|(_, points)| points);
    let values: Vec<_> = all_points.flat_map(|point| [point.range.0, point.range.1]).collect();
    if values.is_empty() {
        return None;
    }
    let y_scale = VerticalScale::covering(&values);
    let (x_tick_count, y_tick_count) = (panel.values.len(), y_scale.ticks.len());
    // Series are shifted by a few pixels, so that equal values do not hide each other.
    let coordinates = |series_index: usize, point: &Point, value: f64| {
        let shift = (series_index as f64 - (series.len() - 1) as f64 / 2.0) * 4.0 / WIDTH;
        let x = point.value_index as f64 + shift * x_tick_count as f64;
        (x, y_scale.y(value))
    };
    let format_x = |x: f64| match panel.values[x.round() as usize] {
        value if value.fract() == 0.0 => format_thousands(value),
        value => value.to_string(),
    };
    let format_y = |y: f64| figure.format_value(y_scale.ticks[y.round() as usize]);
    let x_axis = Axis(-0.45..x_tick_count as f64 - 0.55, x_tick_count, &format_x);
    let y_axis = Axis(0.0..(y_tick_count - 1) as f64, y_tick_count, &format_y);
    let scale_suffix = if y_scale.is_logarithmic { ", log scale" } else { "" };
    let name = format!("{} by {}", figure.title(), axis.label());
    // A long caption shrinks to fit. A character is about 0.6 of the font size wide.
    let caption_size =
        ((WIDTH - 12.0) / (0.6 * panel.caption.chars().count() as f64)).floor().min(14.0);
    render_svg(&name, (42, 6), x_axis, y_axis, |chart| {
        for (series_index, (Series { style, .. }, points)) in series.iter().enumerate() {
            let medians = points.iter().map(|point| coordinates(series_index, point, point.median));
            chart.draw_series(style.line(medians.collect(), style.rgb().stroke_width(2)))?;
        }
        Ok(html! { g font-family="sans-serif" font-size="14" {
            text x="8" y="18" font-weight="bold" { (figure.title()) (scale_suffix) }
            text x="8" y="36" font-size=(caption_size) { (panel.caption) }
            text x=(WIDTH / 2.0 + 25.0) y=(CHART_SIZE.1 - 6) text-anchor="middle" {
                (axis.label()) (unit_suffix(axis))
            }
            @for (series_index, (series, points)) in series.iter().enumerate() {
                @for point in points {
                    @let pixel = |value| chart.backend_coord(&coordinates(series_index, point, value));
                    @let (x, y) = pixel(point.median);
                    g stroke=(series.style.colour()) fill=(series.style.colour()) {
                        title {
                            (series.name) ", " (phrase(axis, panel.values[point.value_index])) ": "
                            (figure.format_value(point.median))
                        }
                        line x1=(x) x2=(x) y1=(pixel(point.range.0).1) y2=(pixel(point.range.1).1) {}
                        (point_marker(series.style, point, x.into(), y.into()))
                    }
                }
            }
        } })
    })
}

const fn unit_suffix(axis: Setting) -> &'static str {
    match axis {
        Setting::Payload => " (bytes)",
        Setting::Conflicts => " (% of the operations)",
        Setting::Rate => " (operations/s)",
        _ => "",
    }
}

fn point_marker(style: Style, point: &Point, x: f64, y: f64) -> Markup {
    html! {
        @if point.is_livelocked {
            path d={ "M" (x) " " (y) "m-6 -6l12 12m0 -12l-12 12" } stroke-width="3" {}
        } @else {
            (style.marker(x, y))
        }
        @if point.is_overloaded { circle cx=(x) cy=(y) r="8" fill="none" {} }
    }
}

/// All panels as one file, with a row of charts for each.
pub(in crate::report) fn render_file(sweep: &Sweep<'_>, figures: &[Figure]) -> Option<String> {
    let row = |panel| {
        let charts = figures.iter().map(|figure| chart(sweep.axis, panel, *figure));
        Some(charts.flatten().collect::<Vec<_>>()).filter(|row| !row.is_empty())
    };
    let rows: Vec<_> = sweep.panels.iter().filter_map(row).collect();
    (!rows.is_empty()).then(|| standalone_svg(&rows, &sweep.legend, Some(&sweep.note())))
}
