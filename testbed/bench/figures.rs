//! Table of named samples and their medians.

use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;
use testbed::error::LabError;
use testbed::hardware;
use testbed::progress::print;

/// Named samples in the order of their first appearance.
#[derive(Debug, Default)]
pub(super) struct Figures(Vec<(Figure, Vec<f64>)>);

/// Row of the table.
#[derive(Debug, Clone, PartialEq)]
struct Figure {
    name: String,
    unit: &'static str,
    /// Limit of the median, if there is one.
    bar: Option<String>,
}

impl Figures {
    /// Adds a sample. `bar` is the upper limit of the median.
    pub(super) fn add(&mut self, name: &str, unit: &'static str, bar: Option<f64>, value: f64) {
        self.push(name, unit, bar.map(|bar| format!("{bar} {unit}")), value);
    }

    /// Adds a share whose median must not be less than `least`.
    pub(super) fn add_with_least(&mut self, name: &str, least: f64, value: f64) {
        self.push(name, "", Some(format!("≥ {least}")), value);
    }

    fn push(&mut self, name: &str, unit: &'static str, bar: Option<String>, value: f64) {
        match self.0.iter_mut().find(|(figure, _)| figure.name == name) {
            Some((_, values)) => values.push(value),
            None => self.0.push((Figure { name: name.to_owned(), unit, bar }, vec![value])),
        }
    }

    /// Prints the hardware and the table.
    pub(super) fn print(&self) -> Result<(), LabError> {
        print(&format!("{}\n{}\n", hardware::describe()?, self.table()))
    }

    /// Returns a table with a row for each name.
    pub(super) fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(ASCII_MARKDOWN).set_header(["FIGURE", "MEDIAN", "ALL", "BAR"]);
        for (figure, values) in &self.0 {
            // Shares need two digits.
            let digits = if figure.unit.is_empty() { 2 } else { 1 };
            let shown = |value: &f64| format!("{value:.digits$}");
            let all: Vec<_> = values.iter().map(shown).collect();
            let bar = figure.bar.clone().unwrap_or_default();
            let median = format!("{} {}", shown(&median(values)), figure.unit);
            table.add_row([figure.name.clone(), median, all.join(" "), bar]);
        }
        table
    }
}

/// Returns the median. For an even number of values it is the mean of the middle two.
pub(super) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() % 2 {
        1 => sorted[middle],
        _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_is_the_middle_value() {
        assert!((median(&[3.0, 1.0, 2.0]) - 2.0).abs() < f64::EPSILON);
        assert!((median(&[4.0, 1.0, 2.0, 3.0]) - 2.5).abs() < f64::EPSILON);
    }

    #[test]
    fn row_has_all_samples_and_the_bar() {
        let mut figures = Figures::default();
        figures.add("a boot", "s", Some(20.0), 12.34);
        figures.add("a boot", "s", Some(20.0), 14.0);
        let table = figures.table().to_string();
        assert!(table.contains("| a boot | 13.2 s | 12.3 14.0 | 20 s |"), "{table}");
    }
}
