//! Empties ROOT if `corebox reset` asked for it, and keeps the paths that it names.
//!
//! The request is removed last, so a reset that lost power begins again at the next boot.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// File with the paths to keep, one on each line.
const REQUEST: &str = ".corebox-reset";

/// Empties the file system at `root` if there is a request. An error leaves the rest, and the request.
pub(crate) fn run(root: &Path, log: &dyn Fn(&str)) {
    let request = root.join(REQUEST);
    let Ok(kept) = fs::read_to_string(&request) else { return };
    log("ROOT is emptied, as `corebox reset` asked");
    let kept = kept.lines().map(|line| root.join(line.trim().trim_start_matches('/')));
    let mut kept: Vec<PathBuf> = kept.filter(|path| path != root).collect();
    kept.extend([request.clone(), root.join("lost+found")]);
    let emptied = empty(root, &kept).and_then(|()| {
        rustix::fs::sync();
        fs::remove_file(&request)
    });
    if let Err(why) = emptied {
        log(&format!("cannot empty ROOT: {why}"));
    }
}

fn empty(folder: &Path, kept: &[PathBuf]) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        if kept.contains(&path) {
            continue;
        }
        if !entry.file_type()?.is_dir() {
            fs::remove_file(&path)?;
        } else if kept.iter().any(|kept| kept.starts_with(&path)) {
            empty(&path, kept)?;
        } else {
            base::file_tree::remove(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_kept_paths_remain() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let put = |path: &str| {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), path).unwrap();
        };
        let files = ["etc/ssh/key", "etc/hosts", "var/lib/etcd2/wal", "var/lib/etcd20", "a"];
        for path in files {
            put(path);
        }
        run(root, &|_| {});
        assert!(root.join("a").exists(), "nobody asked for a reset");
        fs::write(root.join(REQUEST), "/etc/ssh\nvar/lib/etcd2\n/absent\n\n").unwrap();
        run(root, &|_| {});
        let left = files.map(|path| root.join(path).exists());
        assert_eq!(left, [true, false, true, false, false]);
        assert!(!root.join(REQUEST).exists());
    }
}
