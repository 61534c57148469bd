//! A table of round-trip times as it was read, and the choice of regions from it.
//!
//! Published tables have gaps, placeholders and outliers. Only the cells that a run uses are
//! validated.

use super::{AWS5, Regions, file, number::parse_milliseconds, position_ignoring_case};
use crate::{
    algorithms::meant,
    exit_status::{refusal, refused},
    flags::ClusterFlags,
    output::eshowln,
};
use anyhow::Context as _;
use bench::planet;
use std::{fs, path::Path, time::Duration};

/// Two measurements of one round trip may differ by this factor, plus [`ASYMMETRY_MS`].
const ASYMMETRY_FACTOR: f64 = 1.5;
const ASYMMETRY_MS: f64 = 5.0;
/// An error message lists at most this many regions.
const LISTED_REGIONS_MAX: usize = 12;

/// A cell that is not blank. `from` and `to` are indices of [`Table::names`].
#[derive(Debug)]
pub(super) struct Cell {
    pub(super) line: u64,
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) text: String,
}

/// All regions of a file.
#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(super) names: Vec<String>,
    pub(super) cells: Vec<Cell>,
    /// The line and the region of the first row that has no column.
    pub(super) row_without_column: Option<(u64, usize)>,
    /// The region of each node, starting with node 1.
    node_regions: Vec<usize>,
    /// The file's name, for error messages.
    source: String,
}

impl Table {
    /// Reads `--regions` and `--nodes-at`. `None` without these flags.
    ///
    /// # Errors
    /// A refusal that names the file, the line and the cause.
    pub(crate) fn read(flags: &ClusterFlags) -> anyhow::Result<Option<Self>> {
        let Some(path) = &flags.regions else {
            return Ok(None);
        };
        let source = path.display().to_string();
        let table = if path == Path::new(AWS5) && !path.exists() {
            Ok(Self::aws5())
        } else {
            let bytes = fs::read(path).with_context(|| format!("cannot read --regions {source}"));
            file::parse(&bytes.map_err(refused)?)
        };
        let table = table
            .and_then(|table| {
                table.place_nodes(flags.node_regions.as_deref(), flags.nodes.is_some())
            })
            .map_err(|error| refusal(format!("{source}: {error}")))?;
        Ok(Some(Self { source, ..table }))
    }

    fn aws5() -> Self {
        let pairs = (0..planet::SITES.len()).flat_map(|from| (0..from).map(move |to| (from, to)));
        let cell = |(from, to)| Cell {
            line: 0,
            from,
            to,
            text: planet::round_trip(from, to).as_millis().to_string(),
        };
        Self {
            names: planet::SITES.map(str::to_owned).into(),
            cells: pairs.map(cell).collect(),
            ..Self::default()
        }
    }

    /// The index of a region, which is added if it is new.
    pub(super) fn intern(&mut self, name: &str) -> usize {
        position_ignoring_case(&self.names, name).unwrap_or_else(|| {
            self.names.push(name.to_owned());
            self.names.len() - 1
        })
    }

    /// Assigns the listed regions to the nodes, or else all regions in the order of the file.
    pub(super) fn place_nodes(
        mut self,
        node_region_list: Option<&str>,
        has_node_count: bool,
    ) -> Result<Self, String> {
        self.node_regions = match (node_region_list, self.row_without_column) {
            (Some(node_region_list), _) => {
                let regions = node_region_list.split(',').map(|name| self.find("--nodes-at", name));
                regions.collect::<Result<_, _>>()?
            }
            // A misspelled row would otherwise become one more node.
            (None, Some((line, region))) if !has_node_count => {
                return Err(format!(
                    "line {line}: `{}` is not one of the regions in the first row; correct it, or \
                     choose regions with --nodes-at",
                    self.names[region]
                ));
            }
            (None, _) => (0..self.names.len()).collect(),
        };
        Ok(self)
    }

    /// The number of nodes that have a region.
    pub(crate) const fn node_count_max(&self) -> usize {
        self.node_regions.len()
    }

    /// The regions of the first `node_count` nodes, followed by those that only `--clients-at` names.
    ///
    /// # Errors
    /// A refusal if a round trip to or between the nodes is missing or implausible.
    pub(crate) fn select(
        &self,
        node_count: u16,
        clients_at: Option<&str>,
    ) -> anyhow::Result<Regions> {
        let (regions, warnings) = self
            .select_with_warnings(node_count.into(), clients_at)
            .map_err(|error| refusal(format!("{}: {error}", self.source)))?;
        for warning in warnings {
            eshowln!("warning: {}: {warning}", self.source);
        }
        Ok(regions)
    }

    /// The result of [`Self::select`], and its warnings.
    pub(super) fn select_with_warnings(
        &self,
        node_count: usize,
        clients_at: Option<&str>,
    ) -> Result<(Regions, Vec<String>), String> {
        let Some(mut selected_regions) = self.node_regions.get(..node_count).map(<[_]>::to_vec)
        else {
            return Err(format!(
                "{} regions have no place for {node_count} nodes; list one for each node with \
                 --nodes-at, where a region may be repeated",
                self.node_count_max()
            ));
        };
        for site_name in clients_at.into_iter().flat_map(|list| list.split(',')) {
            let node_selector = site_name.trim().trim_start_matches("node").trim();
            let refers_to_nodes =
                node_selector.eq_ignore_ascii_case("all") || node_selector.parse::<u64>().is_ok();
            match self.find("--clients-at", site_name) {
                Ok(region) if !selected_regions.contains(&region) => selected_regions.push(region),
                Err(error) if !refers_to_nodes => return Err(error),
                _ => {}
            }
        }
        let node_regions = &selected_regions[..node_count];
        let (mut names, mut round_trips, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
        for (index, &from) in selected_regions.iter().enumerate() {
            names.push(match selected_regions[..index].contains(&from) {
                true => format!("{} (node {})", self.names[from], index + 1),
                false => self.names[from].clone(),
            });
            let mut row = Vec::new();
            for (node, &to) in node_regions.iter().enumerate() {
                let ms = self.round_trip_ms(from, to)?;
                if ms == 0.0 && from != to && node < index {
                    warnings.push(self.check_zero_round_trip(to, from)?);
                }
                row.push(Duration::from_micros((ms * 1_000.0).round() as u64));
            }
            round_trips.push(row);
        }
        Ok((Regions { names, round_trips }, warnings))
    }

    fn find(&self, flag: &str, name: &str) -> Result<usize, String> {
        let name = name.trim();
        super::find(&self.names, name).ok_or_else(|| {
            let lowercase_names: Vec<_> =
                self.names.iter().map(|name| name.to_lowercase()).collect();
            let suggestion = meant(name, lowercase_names.iter().map(String::as_str));
            let known_names = match self.names.len() {
                ..=LISTED_REGIONS_MAX => self.names.join(", "),
                count => format!("the file's {count} regions"),
            };
            format!("`{name}` in {flag} is not one of {known_names}{suggestion}")
        })
    }

    /// A zero means either the same location or "not measured". Returns a warning for the former,
    /// and an error if a third region is at different distances from the two.
    fn check_zero_round_trip(&self, a: usize, b: usize) -> Result<String, String> {
        let message =
            format!("the round-trip time between {} and {} is 0 ms", self.names[a], self.names[b]);
        for third in (0..self.names.len()).filter(|third| ![a, b].contains(third)) {
            if let (Ok(a_to_third_ms), Ok(b_to_third_ms)) =
                (self.round_trip_ms(a, third), self.round_trip_ms(b, third))
                && times_disagree(a_to_third_ms, b_to_third_ms)
            {
                return Err(format!(
                    "{message}, but {} is {a_to_third_ms} and {b_to_third_ms} ms from them, so a zero seems to mean \"not \
                     measured\"; enter the time, or choose other regions with --nodes-at",
                    self.names[third]
                ));
            }
        }
        Ok(format!("{message}; they are emulated as one location"))
    }

    /// Completes half a matrix, and averages the two directions of a whole one.
    fn round_trip_ms(&self, a: usize, b: usize) -> Result<f64, String> {
        let (from, to) = (&self.names[a], &self.names[b]);
        match (self.cell_ms(a, b)?, self.cell_ms(b, a)?) {
            (None, None) if a == b => Ok(0.0),
            (None, None) => Err(format!(
                "the round-trip time between {from} and {to} is missing; enter it, or choose other \
                 regions with --nodes-at"
            )),
            // Some programs fill the unused half with zeros.
            (Some(ms), None | Some(0.0)) | (None | Some(0.0), Some(ms)) => Ok(ms),
            (Some(forward_ms), Some(backward_ms)) if times_disagree(forward_ms, backward_ms) => {
                Err(format!(
                    "{from} to {to} is {forward_ms} ms, but {to} to {from} is {backward_ms} ms; a round trip takes about \
                 as long from either end, so correct one of them"
                ))
            }
            (Some(forward_ms), Some(backward_ms)) => Ok(f64::midpoint(forward_ms, backward_ms)),
        }
    }

    /// The value for one direction, if the file has one.
    fn cell_ms(&self, from: usize, to: usize) -> Result<Option<f64>, String> {
        let mut first_value: Option<(u64, f64)> = None;
        for cell in self.cells.iter().filter(|c| (c.from, c.to) == (from, to)) {
            let cell_error = |reason: String| {
                let (line, from, to) = (cell.line, &self.names[from], &self.names[to]);
                format!("line {line}, {from} to {to}: `{}` {reason}", cell.text)
            };
            let all_cells = self.cells.iter().map(|cell| cell.text.as_str());
            let ms = parse_milliseconds(&cell.text, all_cells).map_err(cell_error)?;
            let (line, first_ms) = *first_value.get_or_insert((cell.line, ms));
            if first_ms != ms {
                return Err(cell_error(format!("contradicts line {line}; keep one of them")));
            }
        }
        Ok(first_value.map(|(_, ms)| ms))
    }
}

fn times_disagree(first_ms: f64, second_ms: f64) -> bool {
    first_ms.max(second_ms) > first_ms.min(second_ms) * ASYMMETRY_FACTOR + ASYMMETRY_MS
}
