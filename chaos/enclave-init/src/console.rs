//! The report on the serial console, which `dstack_qemu::Report` parses.

/// Prints `enclave <tag> <line>` for each line of `value`, and once if it is empty.
pub(crate) fn report(tag: &str, value: &str) {
    for line in value.lines().chain(value.is_empty().then_some("")) {
        println!("enclave {tag} {line}");
    }
}
