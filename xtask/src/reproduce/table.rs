//! A published table, and the rules by which our figures must agree with it.

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use std::fmt;

/// A table as stored in its TOML file.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(super) struct Table {
    pub(super) title: String,
    /// Where it was published.
    pub(super) source: String,
    /// The conditions of the measurement.
    pub(super) note: String,
    /// The column titles.
    pub(super) columns: Vec<String>,
    /// The number of decimals shown, and compared by `=`.
    #[serde(default)]
    decimals: usize,
    /// The default rule for rows.
    #[serde(rename = "accept", default)]
    default_rules: Option<AcceptanceRules>,
    #[serde(rename = "row")]
    pub(super) rows: Vec<Row>,
}

/// One row.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(super) struct Row {
    pub(super) name: String,
    /// The measurement's name. Without one, only the published figures are shown.
    #[serde(rename = "measure", default)]
    pub(super) measurement_name: Option<String>,
    #[serde(rename = "published")]
    published_figures: Vec<Figure>,
    #[serde(rename = "accept", default)]
    rules: Option<AcceptanceRules>,
}

/// A published figure, or text in its place.
#[derive(Deserialize, Debug)]
#[serde(untagged)]
enum Figure {
    Number(f64),
    Word(String),
}

/// The agreement rule, for all columns or per column.
#[derive(Deserialize, Debug)]
#[serde(untagged)]
enum AcceptanceRules {
    All(String),
    Each(Vec<String>),
}

/// Result of comparing a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RowVerdict {
    Agrees,
    Fails,
    Unchecked,
}

impl fmt::Display for RowVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Agrees => "✓",
            Self::Fails => "✗",
            Self::Unchecked => "–",
        })
    }
}

impl Table {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let table: Self = toml::from_str(text)?;
        let column_count = table.columns.len();
        for row in &table.rows {
            ensure!(
                row.published_figures.len() == column_count,
                "{}: figures are missing",
                row.name
            );
        }
        Ok(table)
    }

    fn format_number(&self, value: f64) -> String {
        if value.is_infinite() {
            return "never".to_owned();
        }
        let mut text = format!("{value:.*}", self.decimals);
        if text.contains('.') {
            text.truncate(text.trim_end_matches('0').trim_end_matches('.').len());
        }
        text
    }

    /// One cell per column: our figure, then the published one in parentheses if it differs. Ours is
    /// in italics if none is published. `our_figures` is empty for a row that is not measured.
    pub(super) fn cells(&self, row: &Row, our_figures: &[f64]) -> Vec<String> {
        let cells = row.published_figures.iter().enumerate().map(|(column, figure)| {
            let published_text = match figure {
                Figure::Number(number) => self.format_number(*number),
                Figure::Word(word) => word.clone(),
            };
            match our_figures.get(column).map(|value| self.format_number(*value)) {
                None => format!("– ({published_text})"),
                Some(our_text) if our_text == published_text => our_text,
                Some(our_text) if published_text == "–" => format!("*{our_text}*"),
                Some(our_text) => format!("{our_text} ({published_text})"),
            }
        });
        cells.collect()
    }

    /// Whether `our_figures` agree with the published figures, by the row's rules.
    pub(super) fn check_row(&self, row: &Row, our_figures: &[f64]) -> anyhow::Result<RowVerdict> {
        if row.measurement_name.is_none() {
            return Ok(RowVerdict::Unchecked);
        }
        ensure!(
            our_figures.len() == self.columns.len(),
            "{} columns are measured",
            our_figures.len()
        );
        let mut verdict = RowVerdict::Unchecked;
        for (column, value) in our_figures.iter().enumerate() {
            let rule = match row.rules.as_ref().or(self.default_rules.as_ref()) {
                None => "=",
                Some(AcceptanceRules::All(rule)) => rule,
                Some(AcceptanceRules::Each(rules)) => {
                    rules.get(column).context("a rule is missing")?
                }
            };
            let published_figure = match &row.published_figures[column] {
                Figure::Number(number) => Some(*number),
                Figure::Word(_) => None,
            };
            let previous_figure =
                column.checked_sub(1).map(|previous_column| our_figures[previous_column]);
            match self.satisfies_rule(rule, *value, published_figure, previous_figure)? {
                None => {}
                Some(false) => return Ok(RowVerdict::Fails),
                Some(true) => verdict = RowVerdict::Agrees,
            }
        }
        Ok(verdict)
    }

    /// Whether a figure satisfies a rule. `None` if the rule requires nothing.
    ///
    /// | rule | ours must |
    /// |---|---|
    /// | `-` | meet no requirement |
    /// | `=` | equal the published figure, to the decimals shown |
    /// | `5%` | lie within 5 % of it |
    /// | `x2.5` | lie within a factor of 2.5 of it |
    /// | `>50`, `<4`, `=0` | be above, below, or equal to this number |
    /// | `rises` | be at least the figure in the previous column |
    /// | `never` | never happen |
    fn satisfies_rule(
        &self,
        rule: &str,
        our_figure: f64,
        published_figure: Option<f64>,
        previous_figure: Option<f64>,
    ) -> anyhow::Result<Option<bool>> {
        let reference =
            || published_figure.with_context(|| format!("`{rule}` needs a published figure"));
        let parse = |text: &str| text.parse::<f64>().with_context(|| format!("`{rule}`"));
        Ok(Some(match rule {
            "-" => return Ok(None),
            "=" => self.format_number(our_figure) == self.format_number(reference()?),
            "never" => our_figure.is_infinite(),
            "rises" => {
                our_figure >= previous_figure.context("the first column has no predecessor")?
            }
            _ => {
                if let Some(percent) = rule.strip_suffix('%') {
                    (our_figure - reference()?).abs() <= reference()? * parse(percent)? / 100.0
                } else if let Some(factor) = rule.strip_prefix('x') {
                    let (factor, reference) = (parse(factor)?, reference()?);
                    (reference / factor..=reference * factor).contains(&our_figure)
                } else if let Some(bound) = rule.strip_prefix('>') {
                    our_figure > parse(bound)?
                } else if let Some(bound) = rule.strip_prefix('<') {
                    our_figure < parse(bound)?
                } else if let Some(exact) = rule.strip_prefix('=') {
                    self.format_number(our_figure) == self.format_number(parse(exact)?)
                } else {
                    bail!("`{rule}` is not a rule");
                }
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict_of(accept: &str, published: &str, our_figures: &[f64]) -> RowVerdict {
        let columns: Vec<_> = our_figures.iter().map(|_| "\"c\"").collect();
        let text = format!(
            "title = 't'\nsource = 's'\nnote = 'n'\ncolumns = [{}]\n\
             [[row]]\nname = 'r'\nmeasure = 'm'\npublished = {published}\naccept = {accept}\n",
            columns.join(", ")
        );
        let table = Table::parse(&text).expect("it is one");
        table.check_row(&table.rows[0], our_figures).expect("the rule is one")
    }

    #[test]
    fn each_rule_accepts_exactly_its_range() {
        let infinite = f64::INFINITY;
        for (accept, published, accepted_figure, rejected_figure) in [
            ("'='", "[4]", 4.2, 5.0),
            ("'10%'", "[100]", 109.0, 111.0),
            ("'10%'", "[100]", 91.0, 89.0),
            ("'x2.5'", "[100]", 249.0, 251.0),
            ("'x2.5'", "[100]", 41.0, 39.0),
            ("'>50'", "['–']", 51.0, 50.0),
            ("'>50'", "['–']", infinite, 1.0),
            ("'<4'", "['–']", 3.9, 4.0),
            ("'<4'", "['–']", 3.9, infinite),
            ("'=0'", "['–']", 0.0, 1.0),
            ("'never'", "['never']", infinite, 3.0),
        ] {
            assert_eq!(
                verdict_of(accept, published, &[accepted_figure]),
                RowVerdict::Agrees,
                "{accept} {accepted_figure}"
            );
            assert_eq!(
                verdict_of(accept, published, &[rejected_figure]),
                RowVerdict::Fails,
                "{accept} {rejected_figure}"
            );
        }
        assert_eq!(verdict_of("'-'", "[4]", &[5.0]), RowVerdict::Unchecked);
    }

    #[test]
    fn one_column_that_fails_fails_the_row() {
        assert_eq!(verdict_of("['-', 'rises']", "['–', '–']", &[2.0, 1.0]), RowVerdict::Fails);
        assert_eq!(verdict_of("['=', '-']", "[2, 3]", &[2.0, 1.0]), RowVerdict::Agrees);
        assert_eq!(verdict_of("['-', '=']", "[2, 3]", &[2.0, 1.0]), RowVerdict::Fails);
    }
}
