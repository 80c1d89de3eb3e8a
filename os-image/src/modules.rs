//! Kernel modules: their dependencies, their devices, and the selection for the image.
//!
//! The data comes from the index files of `depmod`: `modules.dep`, `modules.softdep`, `modules.alias` and
//! `modules.builtin`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::Path;

use crate::files::{self, FileError};
use crate::tools::{self, ToolError};

/// Error for a selection that does not match the kernel, or for a failed change of its directory.
#[derive(Debug, thiserror::Error)]
pub enum ModulesError {
    #[error("cannot read the kernel's modules")]
    File(#[from] FileError),
    #[error("`{0}` is named in a list of modules, but this kernel does not have it")]
    NoModule(String),
    #[error("cannot index the modules that are kept")]
    Index(#[source] ToolError),
}

/// Modules of one kernel, by name.
#[derive(Debug)]
pub struct Modules {
    modules: BTreeMap<String, Module>,
    builtin: BTreeSet<String>,
}

#[derive(Debug, Default)]
struct Module {
    /// Path relative to the kernel's module directory.
    path: String,
    /// Paths of the dependencies, in load order.
    needs: Vec<String>,
    /// Patterns of the devices for which this is a driver.
    devices: Vec<String>,
    /// Names of its soft dependencies: modules that it needs without using their symbols.
    wants: Vec<String>,
}

impl Modules {
    /// Reads the index files in a module directory.
    pub fn read(folder: &Path) -> Result<Self, FileError> {
        let text = |name: &str| files::read_text(&folder.join(name));
        let modules =
            Self::parse(&text("modules.dep")?, &text("modules.alias")?, &text("modules.builtin")?);
        Ok(modules.with_soft_dependencies(&text("modules.softdep")?))
    }

    /// Reads lines such as `softdep r8169 pre: realtek`.
    fn with_soft_dependencies(mut self, lines: &str) -> Self {
        for line in lines.lines().filter_map(|line| line.strip_prefix("softdep ")) {
            let mut words = line.split_ascii_whitespace().map(name);
            if let Some(module) = words.next().and_then(|own| self.modules.get_mut(&own)) {
                module.wants.extend(words);
            }
        }
        self
    }

    pub(crate) fn parse(dependencies: &str, aliases: &str, builtin: &str) -> Self {
        let mut modules = BTreeMap::new();
        for (path, needs) in dependencies.lines().filter_map(|line| line.split_once(':')) {
            // The list is transitive, in reverse load order.
            let needs = needs.split_ascii_whitespace().rev().map(str::to_owned).collect();
            let module = Module { path: path.to_owned(), needs, ..Module::default() };
            modules.insert(name(path), module);
        }
        for line in aliases.lines() {
            let words: Vec<&str> = line.split_ascii_whitespace().collect();
            let &["alias", pattern, module] = &words[..] else { continue };
            if names_devices(pattern)
                && let Some(module) = modules.get_mut(&name(module))
            {
                module.devices.push(pattern.to_owned());
            }
        }
        Self { modules, builtin: builtin.lines().map(name).collect() }
    }

    /// Returns the paths of a module and its dependencies, in load order. A built-in module has
    /// none.
    pub fn load_order(&self, wanted: &str) -> Result<Vec<&str>, ModulesError> {
        if self.builtin.contains(&name(wanted)) {
            return Ok(Vec::new());
        }
        let module = self.get(wanted)?;
        Ok(module.needs.iter().chain([&module.path]).map(String::as_str).collect())
    }

    /// Returns the device patterns of a module, in the format of `modalias`.
    pub fn devices(&self, wanted: &str) -> &[String] {
        self.modules.get(&name(wanted)).map_or(&[], |module| &module.devices)
    }

    fn get(&self, wanted: &str) -> Result<&Module, ModulesError> {
        let found = self.modules.get(&name(wanted));
        found.ok_or_else(|| ModulesError::NoModule(wanted.to_owned()))
    }

    /// Returns the paths of all modules in a list, with their dependencies. A line with a final `/`
    /// selects a directory below `kernel/`.
    fn selected(&self, list: &[&str]) -> Result<BTreeSet<&str>, ModulesError> {
        let mut selected = BTreeSet::new();
        for line in list {
            if !line.ends_with('/') {
                selected.extend(self.load_order(line)?);
                continue;
            }
            let folder = format!("kernel/{line}");
            let inside = self.modules.values().filter(|module| module.path.starts_with(&folder));
            let inside: Vec<&Module> = inside.collect();
            if inside.is_empty() {
                return Err(ModulesError::NoModule((*line).to_owned()));
            }
            for module in inside {
                selected.extend(module.needs.iter().chain([&module.path]).map(String::as_str));
            }
        }

        let mut unseen: Vec<_> = selected.iter().copied().collect();
        while let Some(path) = unseen.pop() {
            // The other names are those of ciphers, which the list has, or of modules of other systems.
            for wanted in self.get(path)?.wants.iter().filter_map(|name| self.load_order(name).ok())
            {
                unseen.extend(wanted.into_iter().filter(|path| selected.insert(path)));
            }
        }
        Ok(selected)
    }
}

/// Removes all modules outside of `list` from `lib/modules/VERSION` below `root` and rebuilds the
/// index files.
pub fn keep(list: &[&str], root: &Path, version: &str) -> Result<(), ModulesError> {
    let folder = root.join("lib/modules").join(version);
    let modules = Modules::read(&folder)?;
    let selected = modules.selected(list)?;
    for module in modules.modules.values().filter(|one| !selected.contains(one.path.as_str())) {
        let path = folder.join(&module.path);
        files::remove(&path)?;
        // Removes empty parent directories. The first one with content ends the loop.
        for parent in path.ancestors().skip(1) {
            if std::fs::remove_dir(parent).is_err() {
                break;
            }
        }
    }
    // Configuration of the build machine must not affect the image.
    let arguments = ["--config=/dev/null", "--basedir"].map(OsStr::new);
    let arguments = arguments.into_iter().chain([root.as_os_str(), version.as_ref()]);
    tools::run("depmod", arguments).map_err(ModulesError::Index)?;
    Ok(())
}

/// Returns the name of a module for its path. The kernel treats `-` as `_`.
fn name(path: &str) -> String {
    let file = path.rsplit('/').next().unwrap_or(path);
    file.split_once(".ko").map_or(file, |(name, _)| name).replace('-', "_")
}

/// Returns `true` if an alias is a device pattern, such as `pci:v00001AF4d*`. Programs and the
/// kernel request other aliases by name, such as `fs-ext4` and `devname:fuse`.
fn names_devices(pattern: &str) -> bool {
    pattern.split_once(':').is_some_and(|(bus, _)| bus != "devname")
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEPENDENCIES: &str = "\
        kernel/md/dm-verity.ko: kernel/md/dm-bufio.ko kernel/md/dm-mod.ko\n\
        kernel/md/dm-bufio.ko: kernel/md/dm-mod.ko\n\
        kernel/md/dm-mod.ko:\n\
        kernel/net/e1000.ko.xz:\n\
        kernel/sound/snd.ko:\n";
    const ALIASES: &str = "# Aliases\n\
        alias devname:mapper/control dm_mod\n\
        alias pci:v00008086d00001000sv*sd*bc*sc*i* e1000\n\
        alias fs-ext4 ext4\n";

    fn modules() -> Modules {
        Modules::parse(DEPENDENCIES, ALIASES, "kernel/fs/ext4.ko\n")
    }

    #[test]
    fn dependencies_come_first_and_built_in_modules_are_omitted() {
        let modules = modules();
        assert_eq!(
            modules.load_order("dm-verity").unwrap(),
            ["kernel/md/dm-mod.ko", "kernel/md/dm-bufio.ko", "kernel/md/dm-verity.ko"]
        );
        assert_eq!(modules.load_order("ext4").unwrap(), Vec::<&str>::new());
    }

    #[test]
    fn only_device_aliases_are_patterns() {
        let modules = modules();
        assert_eq!(modules.devices("e1000"), ["pci:v00008086d00001000sv*sd*bc*sc*i*"]);
        assert_eq!(modules.devices("dm_mod"), Vec::<String>::new());
    }

    #[test]
    fn list_selects_folders_and_dependencies() {
        let modules = modules();
        let selected = modules.selected(&["dm_bufio", "net/", "ext4"]).unwrap();
        let expected = ["kernel/md/dm-bufio.ko", "kernel/md/dm-mod.ko", "kernel/net/e1000.ko.xz"];
        assert_eq!(selected, BTreeSet::from(expected));
        for missing in ["ahci", "drivers/ata/"] {
            let refused = modules.selected(&[missing]).unwrap_err().to_string();
            assert!(refused.contains(&format!("`{missing}`")), "{refused}");
        }
    }

    #[test]
    fn soft_dependencies_come_along() {
        let soft = "softdep e1000 pre: snd post: other\nsoftdep snd pre: dm-bufio e1000\n";
        let modules = modules().with_soft_dependencies(soft);
        assert_eq!(modules.selected(&["e1000"]).unwrap().len(), 4);
    }
}
