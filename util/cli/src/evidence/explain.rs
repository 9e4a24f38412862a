//! `dstack evidence explain`: descriptions of refusal classes, checks and verification results.

use dstack_attest::{Check, Class, checks};
use dstack_protocol::printable::line;

use super::verify::VerifyArguments;
use crate::failure::{CommandResult, Failure};

pub(super) fn run(arguments: &VerifyArguments) -> CommandResult {
    let name = arguments.evidence.as_str();
    if let Some(class) = Class::named(name) {
        return Ok(of_class(class));
    }
    if let Some(check) = checks().find(|check| check.id == name) {
        return Ok(of_check(check));
    }
    let verification = arguments.run()?;
    let mut out = format!("This is a {}.\n", verification.form.name());
    for (check, passed) in verification.steps() {
        out += &format!(
            "\n{} {}\n  rule:   {}\n  source: {}\n",
            if passed { "passed " } else { "REFUSED" },
            check.id,
            check.what,
            check.source
        );
    }
    let error = match &verification.outcome {
        Ok(_) => return Ok(out + "\nAll checks passed: `dstack evidence verify` prints what is proven.\n"),
        Err(error) => error,
    };
    let explanation = error.explain();
    out += &format!("  expected: {}\n  got:      {}\n\n{}", line(&explanation.expected), line(&explanation.got), of_class(error.class()));
    Err(Failure::wrong(format!("{}: {}", error.class(), line(&error.to_string())), explanation.fix).with_stdout(out))
}

fn of_class(class: Class) -> String {
    let mut out = format!("{class}\n  passes when: {}\n  if refused:  {}\n", class.meaning(), class.fix());
    for check in checks().filter(|check| check.classes.contains(&class)) {
        out += &format!("  made by:     {} ({})\n", check.id, check.what);
    }
    out
}

fn of_check(check: &Check) -> String {
    let classes: Vec<&str> = check.classes.iter().map(|class| class.as_str()).collect();
    format!(
        "{}\n  rule:         {}\n  source:       {}\n  refused as:   {}\n  negative test: {}\n",
        check.id,
        check.what,
        check.source,
        classes.join(", "),
        check.test
    )
}
