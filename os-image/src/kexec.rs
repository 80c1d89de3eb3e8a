//! `kexec.tar`: the program that starts an installation on arm64, where Debian's kernels lack `kexec_file_load`.
//! It brings its libraries, since the old system may be of any distribution.

use std::path::Path;

use update::installer::release::KEXEC;

use crate::files;
use crate::live::LiveError;
use crate::tools;
use crate::tree::Tree;

/// Writes the archive into `out`.
pub(crate) fn pack(tree: &Tree, scratch: &Path, out: &Path) -> Result<(), LiveError> {
    let (directory, program) = (scratch.join("kexec"), tree.loaders.join("usr/sbin/kexec"));
    let listed = tree.run_linked(["--list".to_owned(), program.display().to_string()])?;
    let libraries = listed.lines().filter_map(|line| line.split_once(" => ")?.1.rsplit_once(" ("));

    for path in libraries.map(|(path, _)| Path::new(path)).chain([&*program, &tree.linker()]) {
        files::copy(path, &directory.join(path.file_name().unwrap_or_default()), 0o755)?;
    }

    let options = format!("--owner=0 --group=0 --mtime=@{} -cf", crate::EPOCH_SECONDS);
    let places = [out.join(KEXEC), "-C".into(), directory.clone()];
    let places = places.iter().map(|path| path.display().to_string());
    let words = options.split(' ').map(str::to_owned).chain(places);
    tools::run("tar", words.chain(files::names(&directory)?))?;
    Ok(())
}
