//! Detection of import cycles between the files of a crate.
//!
//! Re-exports are followed to the file that defines a name. Tests and code inside macros do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use syn::visit::Visit;

use crate::workspace::packages;

/// A module, its child and one more file may form a circle; a larger one has no place where reading can begin.
const FILES_MAX: usize = 3;

type ModulePath = Vec<String>;

/// One module with a file of its own.
#[derive(Default)]
struct Module {
    file: PathBuf,
    /// Paths that the file names, as written.
    named: BTreeSet<Vec<String>>,
    /// Re-exports, from name to the path as written. `*` lists the glob re-exports.
    handed_on: BTreeMap<String, Vec<String>>,
    globs: Vec<Vec<String>>,
    /// Names that the file defines, modules included.
    defined: BTreeSet<String>,
}

/// All circles of the workspace at `root` that are too large.
pub(crate) fn check(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut findings = Vec::new();
    for package in packages(root)? {
        let source = root.join(&package.folder).join("src");
        for start in ["lib.rs", "main.rs"].map(|name| source.join(name)) {
            if start.exists() {
                let mut modules = BTreeMap::new();
                read(root, &start, &Vec::new(), &mut modules)?;
                let arrows = arrows(&modules);
                findings.extend(
                    circles(&arrows).iter().filter(|circle| circle.len() > FILES_MAX).map(|circle| told(circle, &modules, &arrows)),
                );
            }
        }
    }
    Ok(findings)
}

/// A circle with what ties it: each file, those of the circle that it imports, and the names it takes from them.
fn told(circle: &BTreeSet<&ModulePath>, modules: &BTreeMap<ModulePath, Module>, arrows: &Arrows<'_>) -> String {
    let file = |path: &ModulePath| modules.get(path).map(|module| module.file.display().to_string()).unwrap_or_default();
    let mut text = format!("{} files import each other in a circle, at most {FILES_MAX}:", circle.len());
    for from in circle {
        for (to, names) in arrows.get(*from).into_iter().flatten().filter(|(to, _)| circle.contains(to)) {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            text += &format!("\n    {} -> {}: {}", file(from), file(to), names.join(", "));
        }
    }
    text
}

/// Reads `file` as the module `path`, and the files of its children.
fn read(root: &Path, file: &Path, path: &ModulePath, modules: &mut BTreeMap<ModulePath, Module>) -> anyhow::Result<()> {
    let parsed = syn::parse_file(&fs::read_to_string(file)?).with_context(|| format!("cannot parse {}", file.display()))?;
    let mut module = Module { file: file.strip_prefix(root)?.to_owned(), ..Module::default() };
    module.visit_file(&parsed);
    let is_root_or_mod = path.is_empty() || file.ends_with("mod.rs");
    let folder = if is_root_or_mod { file.parent().map(Path::to_owned) } else { Some(file.with_extension("")) };
    let folder = folder.context("a source file is in a folder")?;
    for item in &parsed.items {
        if let syn::Item::Mod(child) = item
            && child.content.is_none()
            && !is_test(&child.attrs)
        {
            let name = child.ident.to_string();
            let candidates = [folder.join(format!("{name}.rs")), folder.join(&name).join("mod.rs")];
            if let Some(file) = candidates.iter().find(|file| file.exists()) {
                read(root, file, &[path.as_slice(), &[name]].concat(), modules)?;
            }
        }
    }
    modules.insert(path.clone(), module);
    Ok(())
}

fn is_test(attributes: &[syn::Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Path>().is_ok_and(|condition| condition.is_ident("test"))
    })
}

impl<'ast> Visit<'ast> for Module {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let defined = match item {
            syn::Item::Mod(module) if is_test(&module.attrs) => return,
            syn::Item::Mod(module) => Some(&module.ident),
            syn::Item::Struct(item) => Some(&item.ident),
            syn::Item::Enum(item) => Some(&item.ident),
            syn::Item::Fn(item) => Some(&item.sig.ident),
            syn::Item::Trait(item) => Some(&item.ident),
            syn::Item::Type(item) => Some(&item.ident),
            syn::Item::Const(item) => Some(&item.ident),
            syn::Item::Static(item) => Some(&item.ident),
            _ => None,
        };
        self.defined.extend(defined.map(ToString::to_string));
        syn::visit::visit_item(self, item);
    }

    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        let is_public = !matches!(item.vis, syn::Visibility::Inherited);
        self.tree(&item.tree, &mut Vec::new(), is_public);
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        if path.segments.len() > 1 {
            self.named.insert(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        }
        syn::visit::visit_path(self, path);
    }
}

impl Module {
    fn tree(&mut self, tree: &syn::UseTree, before: &mut Vec<String>, is_public: bool) {
        let mut end = |name: String, shown: String| {
            let path = [before.as_slice(), &[name]].concat();
            if is_public {
                self.handed_on.insert(shown, path);
            } else {
                self.named.insert(path);
            }
        };
        match tree {
            syn::UseTree::Path(path) => {
                before.push(path.ident.to_string());
                self.tree(&path.tree, before, is_public);
                before.pop();
            }
            syn::UseTree::Name(name) => end(name.ident.to_string(), name.ident.to_string()),
            syn::UseTree::Rename(name) => end(name.ident.to_string(), name.rename.to_string()),
            syn::UseTree::Glob(_) => self.globs.push(before.clone()),
            syn::UseTree::Group(group) => group.items.iter().for_each(|tree| self.tree(tree, before, is_public)),
        }
    }
}

/// The module that defines what `path`, as written in module `from`, names; `None` where that is outside the crate.
fn definition(modules: &BTreeMap<ModulePath, Module>, from: &ModulePath, path: &[String], depth: usize) -> Option<ModulePath> {
    let (mut at, mut rest) = match path.first()?.as_str() {
        "crate" => (Vec::new(), path.get(1..)?),
        "self" => (from.clone(), path.get(1..)?),
        "super" => (from.clone(), path),
        first if modules.contains_key(&[from.as_slice(), &[first.to_owned()]].concat()) => (from.clone(), path),
        _ => return None,
    };
    while rest.first().is_some_and(|segment| segment == "super") {
        at.pop()?;
        rest = rest.get(1..)?;
    }
    while let Some((name, after)) = rest.split_first() {
        let child = [at.as_slice(), std::slice::from_ref(name)].concat();
        if !modules.contains_key(&child) {
            break;
        }
        (at, rest) = (child, after);
    }
    let module = modules.get(&at)?;
    let Some(name) = rest.first().filter(|name| !module.defined.contains(*name) && depth < 8) else { return Some(at) };
    let through = module.handed_on.get(name).and_then(|path| definition(modules, &at, path, depth + 1));
    let through_glob = || {
        let within = |path: &Vec<String>| definition(modules, &at, &[path.as_slice(), std::slice::from_ref(name)].concat(), depth + 1);
        module.globs.iter().filter_map(within).find(|found| modules.get(found).is_some_and(|module| module.defined.contains(name)))
    };
    through.or_else(through_glob).or(Some(at))
}

/// From each module to those whose definitions it names, with the names.
type Arrows<'a> = BTreeMap<&'a ModulePath, BTreeMap<ModulePath, BTreeSet<String>>>;

fn arrows(modules: &BTreeMap<ModulePath, Module>) -> Arrows<'_> {
    let mut arrows = Arrows::new();
    for (from, module) in modules {
        let to = arrows.entry(from).or_default();
        for path in &module.named {
            if let Some(found) = definition(modules, from, path, 0).filter(|found| found != from) {
                to.entry(found).or_default().extend(path.last().cloned());
            }
        }
    }
    arrows
}

/// Groups of modules that reach each other, largest first.
fn circles<'a>(arrows: &Arrows<'a>) -> Vec<BTreeSet<&'a ModulePath>> {
    let reached: BTreeMap<&ModulePath, BTreeSet<&ModulePath>> = arrows.keys().map(|from| (*from, reach(arrows, from))).collect();
    let mut circles: BTreeSet<BTreeSet<&ModulePath>> = BTreeSet::new();
    for from in arrows.keys() {
        let together = |a: &ModulePath, b: &ModulePath| reached.get(a).is_some_and(|to| to.contains(b));
        let circle: BTreeSet<&ModulePath> = arrows.keys().copied().filter(|other| together(from, other) && together(other, from)).collect();
        circles.extend((circle.len() > 1).then_some(circle));
    }
    let mut circles: Vec<BTreeSet<&ModulePath>> = circles.into_iter().collect();
    circles.sort_by_key(|circle| std::cmp::Reverse(circle.len()));
    circles
}

fn reach<'a>(arrows: &'a Arrows<'_>, from: &ModulePath) -> BTreeSet<&'a ModulePath> {
    let mut found = BTreeSet::new();
    let next = |of: &ModulePath| arrows.get(of).into_iter().flat_map(BTreeMap::keys);
    let mut waiting: Vec<&ModulePath> = next(from).collect();
    while let Some(module) = waiting.pop() {
        if found.insert(module) {
            waiting.extend(next(module));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Circles of a crate whose modules are given as name and text.
    fn circles_of(texts: &[(&str, &str)]) -> Vec<usize> {
        let modules = texts.iter().map(|(name, text)| {
            let path: ModulePath = name.split("::").filter(|part| !part.is_empty()).map(str::to_owned).collect();
            let mut module = Module { file: PathBuf::from(name), ..Module::default() };
            module.visit_file(&syn::parse_str(text).expect("text of a test is Rust"));
            (path, module)
        });
        circles(&arrows(&modules.collect())).iter().map(BTreeSet::len).collect()
    }

    #[test]
    fn finds_files_that_need_each_other() {
        let chain = [("", "mod a; mod b;"), ("a", "use crate::b::B; pub struct A(B);"), ("b", "pub struct B;")];
        assert_eq!(circles_of(&chain), Vec::<usize>::new());
        let circle = [("", "mod a; mod b;"), ("a", "use crate::b::B; pub struct A(B);"), ("b", "pub struct B; fn f(_: super::a::A) {}")];
        assert_eq!(circles_of(&circle), [2]);
    }

    #[test]
    fn follows_names_that_a_module_hands_on_and_leaves_tests_out() {
        let through = [
            ("", "mod m;"),
            ("m", "mod a; mod b; pub use a::A; pub use b::*;"),
            ("m::a", "use super::B; pub struct A(B);"),
            ("m::b", "pub struct B; #[cfg(test)] mod tests { use crate::m::A; }"),
        ];
        assert_eq!(circles_of(&through), Vec::<usize>::new());
        let back = [through[0], through[1], through[2], ("m::b", "pub struct B; fn f(_: crate::m::A) {}")];
        assert_eq!(circles_of(&back), [2]);
    }
}
