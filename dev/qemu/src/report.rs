//! Parser of the report that a guest's init process prints on the console.

/// The lines `enclave <tag> <value>` of a console, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    lines: Vec<(String, String)>,
    /// The whole console, for failure messages.
    pub console: String,
}

impl Report {
    pub(crate) fn of(console: String) -> Self {
        // Lines end in CRLF, and kernel messages may come between them.
        let lines = console.lines().filter_map(|line| {
            let rest = line.trim_end().strip_prefix("enclave ")?;
            let (tag, value) = rest.split_once(' ').unwrap_or((rest, ""));
            Some((tag.to_owned(), value.to_owned()))
        });
        Self { lines: lines.collect(), console }
    }

    /// All values of a tag, one per line.
    #[must_use]
    pub fn all(&self, tag: &str) -> String {
        let found: Vec<&str> = self.lines.iter().filter(|(name, _)| name == tag).map(|(_, value)| value.as_str()).collect();
        found.join("\n")
    }

    #[must_use]
    pub fn has(&self, tag: &str) -> bool {
        self.lines.iter().any(|(name, _)| name == tag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_kernel_are_passed_over() {
        let report = Report::of("[ 0.1] enclave x\r\nenclave exit 3\r\nenclave said a b\r\nenclave said c\r\nenclave end \r\n".to_owned());
        assert_eq!((report.all("exit").as_str(), report.all("said").as_str()), ("3", "a b\nc"));
        assert!(report.has("end") && !report.has("x") && report.all("none").is_empty());
    }
}
