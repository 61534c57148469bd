//! Tables that fit a terminal without losing a cell or breaking a number.

use comfy_table::{CellAlignment, Table, presets};

/// The maximum width of a table.
const WIDTH: usize = 120;
/// Cells are not wrapped to fewer characters than this while columns can still be moved.
const NARROW: usize = 24;

/// A table whose first columns identify the row. They are aligned left, and all others right.
pub(super) struct Layout {
    header: Vec<String>,
    keys: usize,
    rows: Vec<Vec<String>>,
    /// Sets of columns that move to a second table, in this order, before any cell is wrapped.
    pub(super) secondary: &'static [&'static [&'static str]],
}

impl Layout {
    pub(super) const fn new(header: Vec<String>, keys: usize, rows: Vec<Vec<String>>) -> Self {
        Self {
            header,
            keys,
            rows,
            secondary: &[],
        }
    }

    /// The table. Columns that do not fit follow in further tables, which repeat the keys.
    pub(super) fn render(&self) -> String {
        let mut remaining: Vec<_> = (self.keys..self.header.len()).collect();
        let mut columns = remaining.clone();
        for names in self.secondary {
            if !fits(&self.table(&columns, WIDTH)) {
                columns.retain(|column| !names.contains(&self.header[*column].as_str()));
            }
        }
        let mut text = String::new();
        loop {
            while columns.len() > 1 && !fits(&self.table(&columns, NARROW)) {
                columns.pop();
            }
            let mut tables = (8..=WIDTH)
                .rev()
                .step_by(4)
                .map(|limit| self.table(&columns, limit));
            let table = tables
                .find(fits)
                .unwrap_or_else(|| self.table(&columns, NARROW));
            text.push_str(&format!("{table}\n"));
            remaining.retain(|column| !columns.contains(column));
            if remaining.is_empty() {
                return text;
            }
            columns.clone_from(&remaining);
        }
    }

    /// The keys and these columns, with at most `limit` characters in a line of a cell.
    fn table(&self, columns: &[usize], limit: usize) -> Table {
        let cells = |row: &Vec<String>| -> Vec<String> {
            let visible_columns = (0..self.keys).chain(columns.iter().copied());
            visible_columns
                .map(|column| wrap(&row[column], limit))
                .collect()
        };
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table
            .set_header(cells(&self.header))
            .add_rows(self.rows.iter().map(cells));
        for column in table.column_iter_mut().skip(self.keys) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }
}

fn fits(table: &Table) -> bool {
    // Each column has two spaces of padding and a border; one more border closes the row.
    let widths = table.column_max_content_widths().into_iter();
    widths.map(|width| usize::from(width) + 3).sum::<usize>() < WIDTH
}

/// Breaks a text into lines of at most `limit` characters, preferably after punctuation.
fn wrap(mut text: &str, limit: usize) -> String {
    let mut lines = Vec::new();
    while let Some((end, _)) = text.char_indices().nth(limit) {
        let line = &text[..end];
        // A space after a digit separates thousands or precedes a unit.
        let mut spaces = line.rmatch_indices(' ').map(|(offset, _)| offset);
        let space = spaces.find(|offset| !line[..*offset].ends_with(|c: char| c.is_ascii_digit()));
        let end = line
            .rfind([',', '+', ':'])
            .or(space)
            .map_or(end, |offset| offset + 1);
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
        let widest = borders.map(|line| line.chars().count()).max();
        assert!(widest.unwrap() <= WIDTH, "{text}");
    }

    #[test]
    fn wide_table_keeps_every_number_whole_and_repeats_its_keys() {
        for key in [
            "raft".to_owned(),
            "東京".repeat(90),
            "a long, long name ".repeat(9),
        ] {
            let numbers = (100..130).map(|number| format!("{number} 000 µs"));
            let mut row = vec!["key".to_owned(), key];
            row.extend(
                numbers
                    .clone()
                    .map(|number| format!("not quite as much as {number}")),
            );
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
        for file in [
            include_str!("../../testdata/report.json"),
            include_str!("../../testdata/report-0.1.2.json"),
        ] {
            let mut report: Report = serde_json::from_str(file).unwrap();
            report.runs.extend(report.runs.clone());
            assert_fits(&report.to_text());
            assert_fits(&Diff::between(&report, &report).render());
        }
    }
}
