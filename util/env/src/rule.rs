//! Rules for the value of a variable.
//!
//! ```text
//! rule  = ( ( "int" / "float" ) [ "(" range *( "|" range ) ")" ] / "/" regex "/" ) [ "?" ]
//! range = number / [ number [ "<" ] ] ".." [ ( "=" / "<" ) number ]
//! ```
//!
//! Source: dstack/0.6.7.md §11.

use std::cmp::Reverse;
use std::ops::{Bound, RangeBounds as _};

use regex::Regex;

const RULE_BYTES_MAX: usize = 4096;
const NUMBER_BYTES_MAX: usize = 64;

/// An invalid rule. Rules are part of the public compose file, so messages may quote them.
#[non_exhaustive]
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("it has {have_bytes} bytes, at most {RULE_BYTES_MAX} are allowed")]
    Long { have_bytes: usize },
    #[error("expected int, int(ranges), float, float(ranges) or /regex/, with an optional `?`; got {got:?}")]
    Kind { got: String },
    #[error("expected a canonical number or a range such as 1..=5, 1..<5 or 1<..; got {got:?}")]
    Range { got: String },
    #[error("the range {got} contains no value")]
    Empty { got: String },
    #[error("{reason}")]
    Pattern { reason: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule {
    values: Values,
    accepts_empty: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Values {
    Integers(Vec<Interval<i128>>),
    Decimals(Vec<Interval<Decimal>>),
    /// An anchored expression. It is kept as text because each compiled one may take 10 MiB, and a boot uses it only once.
    Matches(String),
}

type Interval<N> = (Bound<N>, Bound<N>);

impl Rule {
    pub(crate) fn parse(text: &str) -> Result<Self, RuleError> {
        if text.len() > RULE_BYTES_MAX {
            return Err(RuleError::Long { have_bytes: text.len() });
        }
        let body = match text.strip_suffix('?').unwrap_or(text) {
            "int" => "int(..)",
            "float" => "float(..)",
            body => body,
        };
        let between = |open: &str, close: char| body.strip_prefix(open)?.strip_suffix(close);
        let values = if let Some(list) = between("int(", ')') {
            Values::Integers(intervals(list)?)
        } else if let Some(list) = between("float(", ')') {
            Values::Decimals(intervals(list)?)
        } else if let Some(pattern) = between("/", '/') {
            let whole = format!("^(?:{pattern})$");
            // The pattern must also compile alone; otherwise its parentheses could close the group and escape the anchors.
            Regex::new(pattern).and_then(|_| Regex::new(&whole)).map_err(|error| RuleError::Pattern { reason: error.to_string() })?;
            Values::Matches(whole)
        } else {
            return Err(RuleError::Kind { got: text.to_owned() });
        };
        Ok(Self { values, accepts_empty: text.ends_with('?') })
    }

    pub(crate) fn accepts(&self, value: &str) -> bool {
        match &self.values {
            _ if self.accepts_empty && value.is_empty() => true,
            Values::Integers(intervals) => is_within(intervals, value),
            Values::Decimals(intervals) => is_within(intervals, value),
            Values::Matches(whole) => Regex::new(whole).is_ok_and(|regex| regex.is_match(value)),
        }
    }
}

fn intervals<N: Number>(list: &str) -> Result<Vec<Interval<N>>, RuleError> {
    let checked = |text: &str| match interval(text) {
        Some(interval) if N::exists_in(&interval) => Ok(interval),
        Some(_) => Err(RuleError::Empty { got: text.to_owned() }),
        None => Err(RuleError::Range { got: text.to_owned() }),
    };
    list.split('|').map(checked).collect()
}

fn interval<N: Number>(text: &str) -> Option<Interval<N>> {
    let Some((low, high)) = text.split_once("..") else {
        return Some((Bound::Included(N::read(text)?), Bound::Included(N::read(text)?)));
    };
    let low = match low.strip_suffix('<') {
        Some(number) => Bound::Excluded(N::read(number)?),
        None if low.is_empty() => Bound::Unbounded,
        None => Bound::Included(N::read(low)?),
    };
    let high = match high.strip_prefix('<') {
        Some(number) => Bound::Excluded(N::read(number)?),
        None if high.is_empty() => Bound::Unbounded,
        None => Bound::Included(N::read(high.strip_prefix('=')?)?),
    };
    Some((low, high))
}

fn is_within<N: Number>(intervals: &[Interval<N>], value: &str) -> bool {
    N::read(value).is_some_and(|number| intervals.iter().any(|interval| interval.contains(&number)))
}

trait Number: Ord + Sized {
    /// Parses the canonical form. Other forms are refused because an app could read them differently, such as `010` as octal.
    fn read(text: &str) -> Option<Self>;
    fn exists_in(interval: &Interval<Self>) -> bool;
}

impl Number for i128 {
    fn read(text: &str) -> Option<Self> {
        text.parse().ok().filter(|number: &Self| number.to_string() == text)
    }

    fn exists_in(interval: &Interval<Self>) -> bool {
        interval.contains(&match interval.0 {
            Bound::Unbounded => Self::MIN,
            Bound::Included(low) => low,
            Bound::Excluded(low) => low.saturating_add(1),
        })
    }
}

/// An exact decimal. Its digits are padded to a fixed width on both sides of the point, so that the derived order is the numeric one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Decimal {
    Negative(Reverse<String>),
    NonNegative(String),
}

impl Number for Decimal {
    fn read(text: &str) -> Option<Self> {
        let magnitude = text.strip_prefix('-').unwrap_or(text);
        let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, "0"));
        let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        if text.len() > NUMBER_BYTES_MAX || !is_digits(whole) || !is_digits(fraction) || (whole.starts_with('0') && whole != "0") {
            return None;
        }
        let digits = format!("{whole:0>NUMBER_BYTES_MAX$}{fraction:0<NUMBER_BYTES_MAX$}");
        if !text.starts_with('-') {
            return Some(Self::NonNegative(digits));
        }
        digits.bytes().any(|digit| digit != b'0').then_some(Self::Negative(Reverse(digits)))
    }

    fn exists_in(interval: &Interval<Self>) -> bool {
        let (Bound::Included(low) | Bound::Excluded(low), Bound::Included(high) | Bound::Excluded(high)) = interval else { return true };
        low < high || interval.contains(low)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rules_accept_exactly_their_values() {
        let (largest, beyond, long) = (i128::MAX.to_string(), u128::MAX.to_string(), "7".repeat(65));
        let cases: [(&str, &[&str], &[&str]); 10] = [
            ("int", &["0", "-12", &largest], &["", "+3", "03", "-0", "3.0", "3e1", " 3", "3\n", "٣", &beyond]),
            ("int(7|10..=12|20..<22|90<..)", &["7", "10", "12", "20", "21", "91"], &["8", "9", "13", "22", "90"]),
            ("int(..<-2)?", &["", "-3"], &["-2", " "]),
            ("float", &["0", "0.00", "-0.01", "2.50", &long[1..]], &["", ".5", "5.", "-0.0", "00.5", "1e3", "NaN", "1.2.3", &long]),
            ("float(0<..=2.5)", &["2.500", "0.000000000000000000000001"], &["0.0", "2.500000000000000000000001", "10"]),
            ("float(-10..<-9.5|4.0)", &["-10", "-9.51", "4"], &["-9.5", "-10.01", "9.7"]),
            ("/dev|prod/", &["dev", "prod"], &["", "devil", "preprod", "dev\n", "x\nprod"]),
            ("/(?m)dev/", &["dev"], &["dev\nx", "x\ndev"]),
            (r"/s3://\w{1,3}//?", &["", "s3://bü/"], &["s3://b"]),
            ("/x?/", &["", "x"], &["xx"]),
        ];
        for (text, accepted, refused) in cases {
            let rule = Rule::parse(text).unwrap();
            accepted.iter().for_each(|value| assert!(rule.accepts(value), "{text} refuses {value:?}"));
            refused.iter().for_each(|value| assert!(!rule.accepts(value), "{text} accepts {value:?}"));
        }
    }

    #[test]
    fn invalid_rules_are_refused_with_their_reason() {
        for text in ["", "?", "int??", "int ", "bool", "int(1", "/", "/x/i"] {
            assert_eq!(Rule::parse(text), Err(RuleError::Kind { got: text.to_owned() }));
        }
        for range in ["", "1..5", "1..=", "<..", "01", "1.5", "1 ..=5", "1...5"] {
            assert_eq!(Rule::parse(&format!("int(0|{range})")), Err(RuleError::Range { got: range.to_owned() }));
        }
        let (above, below) = (format!("int({}<..)", i128::MAX), format!("int(..<{})", i128::MIN));
        for text in ["int(3..=2)", "int(2<..<3)", "float(2..<2.0)", "float(2<..=2)", &above, &below] {
            assert!(matches!(Rule::parse(text), Err(RuleError::Empty { .. })), "{text}");
        }
        for text in ["/[/", "/dev)|(?:/", "/(?x)dev#/", "/((x{999}){999}){999}/"] {
            assert!(matches!(Rule::parse(text), Err(RuleError::Pattern { .. })), "{text}");
        }
        assert_eq!(Rule::parse(&"/".repeat(4097)), Err(RuleError::Long { have_bytes: 4097 }));
    }

    proptest! {
        #[test]
        fn decimals_have_the_numeric_order(one in -2000..2000, other in -2000..2000) {
            let sixteenths = |count: i32| Decimal::read(&(f64::from(count) / 16.0).to_string()).unwrap();
            prop_assert_eq!(sixteenths(one).cmp(&sixteenths(other)), one.cmp(&other));
        }

        #[test]
        fn a_numeric_rule_accepts_only_numbers(rule in r"(int|float)(\([-01.<=|é]{0,6}\))?", value in "[-+01.eé]{0,4}") {
            prop_assert!(!Rule::parse(&rule).is_ok_and(|rule| rule.accepts(&value)) || value.parse::<f64>().is_ok());
        }
    }
}
