//! Formats numbers and tables for the terminal.

/// Formats one line of a table, with a name followed by right-aligned cells.
pub fn table_row(name: &str, cells: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    cells.into_iter().fold(format!("{name:<26}"), |line, cell| format!("{line} {cell:>13}")) + "\n"
}

/// Formats a number with thousands separators, such as "1,234,567".
pub fn whole(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats microseconds in a suitable unit, such as "12.3 us", "1.23 ms" or "4.56 s".
pub fn micros(micros: f64) -> String {
    match micros {
        small if small < 1e3 => format!("{small:.1} us"),
        middle if middle < 1e6 => format!("{:.2} ms", middle / 1e3),
        big => format!("{:.2} s", big / 1e6),
    }
}

/// Like [`micros`], for a percentile that is 0 if nothing was measured. That is shown as "-".
pub fn optional_micros(time: f64) -> String {
    if time > 0.0 { micros(time) } else { "-".into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_that_was_not_measured_is_shown_as_a_dash() {
        assert_eq!(["-", "0.1 us"], [0.0, 0.1].map(optional_micros));
    }

    #[test]
    fn numbers_get_thousands_separators_and_times_get_units() {
        assert_eq!(["0", "999", "1,000", "1,234,567"], [0.0, 999.0, 1e3, 1_234_567.0].map(whole));
        assert_eq!(["12.3 us", "1.50 ms", "2.00 s"], [12.34, 1500.0, 2e6].map(micros));
    }
}
