//! Sources that are local files.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use super::{NetworkData, ReadError, SourceData};
use crate::cloudinit::Root;
use crate::wire::cloud_config::metadata::{BadMetadata, Metadata, azure, config_drive};
use base::limits::CLOUD_CONFIG_BYTES_MAX;
use base::text;

/// Reads a file, or returns `None` if it does not exist.
pub(super) fn file(path: &Path) -> Result<Option<Vec<u8>>, ReadError> {
    let failed = |source| ReadError::File { path: path.to_owned(), source };
    // A socket as standard input cannot be opened by its path.
    let opened: io::Result<Box<dyn io::Read>> = if path == Path::new("/dev/stdin") {
        Ok(Box::new(io::stdin().lock()))
    } else {
        File::open(path).map(|file| Box::new(file) as Box<dyn io::Read>)
    };
    let file = match opened {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    let mut bytes = Vec::new();
    let limit = CLOUD_CONFIG_BYTES_MAX as u64 + 1;
    file.take(limit).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() > CLOUD_CONFIG_BYTES_MAX {
        return Err(ReadError::TooLong { path: path.to_owned() });
    }
    Ok(Some(bytes))
}

/// Reads an OpenStack config drive.
pub(super) fn config_drive(drive: &Path) -> SourceData {
    let user_data = file(&drive.join("openstack/latest/user_data"));
    let mut found = SourceData::of(user_data.map(Option::unwrap_or_default));
    let path = drive.join("openstack/latest/meta_data.json");
    let json = found.or_default(file(&path)).unwrap_or_default();
    found.metadata = found.or_default(read(&path, &json, config_drive::metadata));
    if let Some(network) = config_drive::network_path(&json) {
        let path = Root::new(drive.join("openstack")).at(network);
        let interfaces = found.or_default(file(&path)).unwrap_or_default();
        let interfaces = text::decode(&interfaces).unwrap_or_else(|bad| bad.readable);
        found.network = Some(NetworkData::Debian(interfaces));
    }
    found
}

/// Reads the files of Azure's agent.
pub(super) fn waagent(folder: &Path) -> SourceData {
    let mut found = SourceData::of(file(&folder.join("CustomData")).map(Option::unwrap_or_default));
    let path = folder.join("SharedConfig.xml");
    if let Some(xml) = found.or_default(file(&path)) {
        found.metadata = found.or_default(read(&path, &xml, azure::metadata));
    }
    found
}

fn read(
    path: &Path,
    bytes: &[u8],
    parse: fn(&[u8]) -> Result<Metadata, BadMetadata>,
) -> Result<Metadata, ReadError> {
    parse(bytes).map_err(|source| ReadError::Metadata { place: path.display().to_string(), source })
}
