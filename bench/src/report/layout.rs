//! Tables that fit a terminal without losing a cell or breaking a number.

use comfy_table::{CellAlignment, Table, presets};

/// The maximum width of a table.
const MAX_TABLE_WIDTH: usize = 120;
/// Cells are not wrapped to fewer characters than this while columns can still be moved.
const MIN_WRAP_WIDTH: usize = 24;

/// A table whose first columns identify the row. They are aligned left, and all others right.
pub(super) struct Layout {
    header: Vec<String>,
    key_column_count: usize,
    rows: Vec<Vec<String>>,
    /// Sets of columns that move to a second table, in this order, before any cell is wrapped.
    pub(super) secondary_columns: &'static [&'static [&'static str]],
    /// A column that stays in the first table, because its figures would mislead without it.
    pub(super) pinned_column: Option<&'static str>,
}

impl Layout {
    pub(super) const fn new(
        header: Vec<String>,
        key_column_count: usize,
        rows: Vec<Vec<String>>,
    ) -> Self {
        Self { header, key_column_count, rows, secondary_columns: &[], pinned_column: None }
    }

    /// The table. Columns that do not fit follow in further tables, which repeat the keys.
    pub(super) fn render(&self) -> String {
        let mut remaining_columns: Vec<_> = (self.key_column_count..self.header.len()).collect();
        let mut columns = remaining_columns.clone();
        for secondary_titles in self.secondary_columns {
            if !fits(&self.table(&columns, MAX_TABLE_WIDTH)) {
                columns.retain(|column| !secondary_titles.contains(&self.header[*column].as_str()));
            }
        }
        let mut text = String::new();
        loop {
            while columns.len() > 1 && !fits(&self.table(&columns, MIN_WRAP_WIDTH)) {
                let last = columns.len() - 1;
                let is_pinned = self.pinned_column == Some(self.header[columns[last]].as_str());
                columns.remove(last - usize::from(is_pinned));
            }
            let mut tables = (8..=MAX_TABLE_WIDTH)
                .rev()
                .step_by(4)
                .map(|max_chars| self.table(&columns, max_chars));
            let table = tables.find(fits).unwrap_or_else(|| self.table(&columns, MIN_WRAP_WIDTH));
            text.push_str(&format!("{table}\n"));
            remaining_columns.retain(|column| !columns.contains(column));
            if remaining_columns.is_empty() {
                return text;
            }
            columns.clone_from(&remaining_columns);
        }
    }

    /// The keys and these columns, with at most `max_chars` characters in a line of a cell.
    fn table(&self, columns: &[usize], max_chars: usize) -> Table {
        let wrap_cells = |row: &Vec<String>| -> Vec<String> {
            let visible_columns = (0..self.key_column_count).chain(columns.iter().copied());
            visible_columns.map(|column| wrap(&row[column], max_chars)).collect()
        };
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header(wrap_cells(&self.header)).add_rows(self.rows.iter().map(wrap_cells));
        for column in table.column_iter_mut().skip(self.key_column_count) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }
}

fn fits(table: &Table) -> bool {
    // Each column has two spaces of padding and a border; one more border closes the row.
    let widths = table.column_max_content_widths().into_iter();
    widths.map(|width| usize::from(width) + 3).sum::<usize>() < MAX_TABLE_WIDTH
}

/// Breaks a text into lines of at most `max_chars` characters, preferably after punctuation.
fn wrap(mut text: &str, max_chars: usize) -> String {
    let mut lines = Vec::new();
    while let Some((end, _)) = text.char_indices().nth(max_chars) {
        let line = &text[..end];
        // A space after a digit separates thousands or precedes a unit.
        let mut spaces = line.rmatch_indices(' ').map(|(offset, _)| offset);
        let space_offset =
            spaces.find(|offset| !line[..*offset].ends_with(|c: char| c.is_ascii_digit()));
        let end = line.rfind([',', '+', ':']).or(space_offset).map_or(end, |offset| offset + 1);
        lines.push(text[..end].trim_end());
        text = text[end..].trim_start();
    }
    lines.push(text);
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{compare::Diff, model::Report};

    fn assert_fits(text: &str) {
        let borders = text.lines().filter(|line| line.starts_with('┌'));
        let max_width = borders.map(|line| line.chars().count()).max();
        assert!(max_width.unwrap() <= MAX_TABLE_WIDTH, "{text}");
    }

    #[test]
    fn wide_table_keeps_every_number_whole_and_repeats_its_keys() {
        for key in ["raft".to_owned(), "東京".repeat(90), "a long, long name ".repeat(9)] {
            let numbers = (100..130).map(|number| format!("{number} 000 µs"));
            let mut row = vec!["key".to_owned(), key];
            row.extend(numbers.clone().map(|number| format!("not quite as much as {number}")));
            let text = Layout::new(vec![String::new(); 32], 2, vec![row]).render();
            assert_fits(&text);
            assert_eq!(text.matches("key").count(), text.matches('┌').count());
            for number in numbers {
                assert_eq!(text.matches(&number).count(), 1, "{number}: {text}");
            }
        }
    }

    #[test]
    fn reports_and_comparisons_fit() {
        for report_json in [
            include_str!("../../testdata/report.json"),
            include_str!("../../testdata/report-0.1.2.json"),
        ] {
            let mut report: Report = serde_json::from_str(report_json).unwrap();
            report.runs.extend(report.runs.clone());
            assert_fits(&report.to_text());
            assert_fits(&Diff::between(&report, &report).render());
        }
    }
}
