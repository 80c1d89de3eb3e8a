//! Tables whose columns are padded with tabs, as Go's programs print them, so that `cut` and `awk` keep
//! working.

/// Distance of tab stops.
const TAB: usize = 8;

/// Formats rows with the same number of cells. The last cell of a row is not padded.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let columns = rows.first().map_or(0, Vec::len);
    let widths: Vec<usize> = (0..columns)
        .map(|column| rows.iter().map(|row| padded_width(&row[column])).max())
        .map(Option::unwrap_or_default)
        .collect();
    let mut text = String::new();
    for row in rows {
        for (column, cell) in row.iter().enumerate() {
            text.push_str(cell);
            if column + 1 < columns {
                let missing = widths[column] - cell.chars().count();
                text.push_str(&"\t".repeat(missing.div_ceil(TAB)));
            }
        }
        text.push('\n');
    }
    text
}

/// Returns the width of a cell with at least one blank, up to the next tab stop.
fn padded_width(cell: &str) -> usize {
    (cell.chars().count() + 1).next_multiple_of(TAB)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(rows: &[&[&str]], expected: &str) {
        let rows: Vec<Vec<String>> =
            rows.iter().map(|row| row.iter().map(|cell| (*cell).to_owned()).collect()).collect();
        assert_eq!(aligned(&rows), expected);
    }

    #[test]
    fn columns_fit_their_widest_cell() {
        check(&[&["UNIT", "SUB"], &["1234567", "x"], &["a", "y"]], "UNIT\tSUB\n1234567\tx\na\ty\n");
        check(&[&["UNIT", "SUB"], &["12345678", "x"]], "UNIT\t\tSUB\n12345678\tx\n");
        check(
            &[&["ä", "", "-"], &["123456789012345", "b", "-"]],
            "ä\t\t\t-\n123456789012345\tb\t-\n",
        );
    }

    #[test]
    fn one_column_has_no_tabs() {
        check(&[&["UNIT"], &["hello.service"]], "UNIT\nhello.service\n");
        check(&[], "");
    }
}
