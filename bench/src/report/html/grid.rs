//! Tables whose cells carry their column's name, so that a phone can show each row as a card.

use crate::report::{chart::Style, model::Run};
use maud::{Markup, html};

/// A table with more columns than this gets a smaller font.
const MAX_FULL_FONT_COLUMNS: usize = 12;

/// A table of figures. The first column names the row.
pub(super) struct Grid {
    name: &'static str,
    columns: Vec<String>,
    /// How many columns after the first contain text.
    text_column_count: usize,
    /// Groups of rows, each under an optional heading.
    bodies: Vec<(String, Vec<Markup>)>,
}

impl Grid {
    pub(super) fn new(
        name: &'static str,
        columns: impl IntoIterator<Item = impl Into<String>>,
        text_column_count: usize,
    ) -> Self {
        Self {
            name,
            columns: columns.into_iter().map(Into::into).collect(),
            text_column_count,
            bodies: Vec::new(),
        }
    }

    /// Puts the following rows under a heading, unless they are already.
    pub(super) fn set_heading(&mut self, heading: &str) {
        if self.bodies.last().is_none_or(|(last_heading, _)| last_heading != heading) {
            self.bodies.push((heading.to_owned(), Vec::new()));
        }
    }

    /// Adds a row. With fewer cells than columns, the last cell spans the rest.
    pub(super) fn add_row(&mut self, name: &Markup, is_valid: bool, cells: &[Markup]) {
        let missing_cell_count = self.columns.len() - 1 - cells.len();
        let row = html! {
            tr class=[(!is_valid).then_some("invalid")] {
                th scope="row" { (name) }
                @for (column_index, (cell, column)) in cells.iter().zip(&self.columns[1..]).enumerate() {
                    @if missing_cell_count > 0 && column_index + 1 == cells.len() {
                        td.text colspan=(missing_cell_count + 1) { (cell) }
                    } @else {
                        td class=[(column_index < self.text_column_count).then_some("text")] data-label=(column) { (cell) }
                    }
                }
            }
        };
        match self.bodies.last_mut() {
            Some((_, rows)) => rows.push(row),
            None => self.bodies.push((String::new(), vec![row])),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bodies.is_empty()
    }

    pub(super) fn finish(&self) -> Markup {
        html! {
            table class=(if self.columns.len() > MAX_FULL_FONT_COLUMNS { "figures dense" } else { "figures" }) aria-label=(self.name) {
                thead { tr { @for (column_index, column) in self.columns.iter().enumerate() {
                    th class=[(column_index <= self.text_column_count).then_some("text")] scope="col" { (column) }
                } } }
                @for (heading, rows) in &self.bodies { tbody {
                    @if !heading.is_empty() {
                        tr { th scope="rowgroup" colspan=(self.columns.len()) { (heading) } }
                    }
                    @for row in rows { (row) }
                } }
            }
        }
    }
}

/// A cell with text.
pub(super) fn text_cell(text: impl AsRef<str>) -> Markup {
    html! { (text.as_ref()) }
}

/// The name of a row, after a dot in the colour of its algorithm.
pub(super) fn row_label(run: &Run, name: &str) -> Markup {
    html! { i.swatch style={ "background: " (Style::of(&run.algorithm).colour()) } {} (breakable(name)) }
}

/// A variant's name, which may wrap between its options.
pub(super) fn breakable(name: &str) -> Markup {
    html! { @for (index, part) in name.split_inclusive([':', '+']).enumerate() {
        @if index > 0 { wbr; }
        (part)
    } }
}

/// A bar in the colour of an algorithm, filling a share of its cell. Nothing for `NaN`.
pub(super) fn bar(run: &Run, share: f64) -> Markup {
    let colour = Style::of(&run.algorithm).colour();
    html! { @if share.is_finite() {
        i.bar style={ "width: " ((share * 100.0).round()) "%; background: " (colour) } {}
    } }
}
