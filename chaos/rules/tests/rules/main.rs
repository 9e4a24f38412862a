//! Tests of the rules. Each clause has a history that keeps it, and a nearly equal one that breaks it.

mod consensus;
mod generations;
mod governance;
mod output;
mod releases;
mod resharing;
mod run;
mod time;
