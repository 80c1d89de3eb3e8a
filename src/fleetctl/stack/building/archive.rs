//! Cuts the output of `docker save` into chunks, in one pass and without a temporary file.
//!
//! The archive names its files only at its end, and each version of Docker and Podman has another layout. So a layer is
//! known by its content: the config lists the hashes of the uncompressed layers.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read};

use serde::Deserialize;

use base::sha256::Sha256;
use fleet_api::wire::built::{self, Blob, CHUNK_BYTES, CONFIG_TYPE, ImageManifest, LAYER_TYPE};

/// Size of a block of tar. No layer is shorter, unless it is empty.
const BLOCK_BYTES: usize = 512;
/// Bytes of all files that are no layers.
const DOCUMENTS_BYTES_MAX: usize = 32 << 20;

/// The config lists a layer that the archive does not have.
#[derive(Debug, thiserror::Error)]
#[error("it lacks the layer `{0}`")]
struct MissingLayer(String);

#[derive(Deserialize)]
struct Saved {
    #[serde(rename = "Config")]
    config: String,
}

#[derive(Deserialize)]
struct Config {
    rootfs: Rootfs,
}

#[derive(Deserialize)]
struct Rootfs {
    #[serde(default)]
    diff_ids: Vec<String>,
}

/// Passes on each chunk with its digest, the manifest last. Returns the digest of that.
pub(super) fn cut(
    archive: impl Read,
    built_as: &str,
    mut pass_on: impl FnMut(&str, Vec<u8>) -> io::Result<()>,
) -> io::Result<String> {
    let mut add = |chunk: Vec<u8>| {
        let digest = built::digest(&chunk);
        pass_on(&digest, chunk).map(|()| digest)
    };
    let (mut documents, mut layers) = (BTreeMap::<String, Vec<u8>>::new(), BTreeMap::new());

    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        if !entry.header().entry_type().is_file() {
            continue;
        }
        let path = entry.path()?.to_string_lossy().into_owned();
        let mut content = decompressed(entry)?;
        let mut chunk = next_chunk(&mut content)?;

        if is_document(&chunk) {
            documents.insert(path, chunk);
            if documents.values().map(Vec::len).sum::<usize>() > DOCUMENTS_BYTES_MAX {
                return Err(io::Error::other("it has too many files that are no layers"));
            }
            continue;
        }
        let (mut hash, mut size, mut chunks) = (Sha256::default(), 0, Vec::new());
        while !chunk.is_empty() {
            hash.update(&chunk);
            size += chunk.len() as u64;
            chunks.push(add(chunk)?);
            chunk = next_chunk(&mut content)?;
        }
        let layer = Blob::new(LAYER_TYPE, hash.finalize(), size, &chunks);
        layers.insert(layer.digest.clone(), layer);
    }

    let lacks = |name: &str| io::Error::other(format!("it lacks `{name}`"));
    let document = |name: &str| documents.get(name).ok_or_else(|| lacks(name));
    let [Saved { config }] = serde_json::from_slice(document("manifest.json")?)?;
    let config = document(&config)?;
    let listed = serde_json::from_slice::<Config>(config)?.rootfs.diff_ids;
    let listed = listed.into_iter().map(|digest| {
        layers.get(&digest).cloned().ok_or_else(|| io::Error::other(MissingLayer(digest)))
    });
    let listed = listed.collect::<io::Result<_>>()?;

    let config = Blob::new(
        CONFIG_TYPE,
        Sha256::digest(config),
        config.len() as u64,
        &[add(config.clone())?],
    );
    let manifest = serde_json::to_vec(&ImageManifest::new(config, listed, built_as))?;
    if manifest.len() > CHUNK_BYTES {
        return Err(io::Error::other("the image has more than 200 GiB"));
    }
    add(manifest)
}

/// Returns the next step after an error of [`cut`].
pub(super) fn hint(error: &io::Error) -> Option<&'static str> {
    // With containerd's store, some versions leave out the layers that an image shares with another.
    error
        .get_ref()?
        .is::<MissingLayer>()
        .then_some("update Docker, or remove the base image and pull it again")
}

/// Docker keeps the layers compressed if containerd has its images.
fn decompressed<'a>(mut file: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    file.by_ref().take(4).read_to_end(&mut magic)?;

    let mut whole = BufReader::new(io::Cursor::new(magic).chain(file));
    Ok(match whole.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(whole)),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(zstd::Decoder::with_buffer(whole)?),
        _ => Box::new(whole),
    })
}

fn next_chunk(content: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    content.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    chunk.shrink_to_fit();
    Ok(chunk)
}

fn is_document(start: &[u8]) -> bool {
    (1..BLOCK_BYTES).contains(&start.len())
        || serde_json::from_slice::<serde::de::IgnoredAny>(start).is_ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use proptest::prelude::*;

    use super::*;

    fn tar_of(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, content) in files {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, name, *content).unwrap();
        }
        builder.into_inner().unwrap()
    }

    /// Returns the archive of an image that has one layer twice, which is saved as `stored`.
    fn saved(layer: &[u8], stored: &[u8]) -> Vec<u8> {
        let id = format!("sha256:{}", built::digest(layer));
        let config = serde_json::json!({"rootfs": {"diff_ids": [id, id]}}).to_string();
        tar_of(&[
            ("1/VERSION", b"1.0"),
            ("1/layer.tar", stored),
            ("c.json", config.as_bytes()),
            ("manifest.json", br#"[{"Config": "c.json"}]"#),
        ])
    }

    fn chunks_of(archive: &[u8]) -> io::Result<(String, BTreeMap<String, Vec<u8>>)> {
        let mut all = BTreeMap::new();
        let image = cut(archive, "id", |digest, chunk| {
            all.insert(digest.to_owned(), chunk);
            Ok(())
        })?;
        Ok((image, all))
    }

    #[test]
    fn image_is_the_same_however_its_layers_are_saved() {
        let layer = tar_of(&[("[", &vec![7; CHUNK_BYTES])]);
        let (image, chunks) = chunks_of(&saved(&layer, &layer)).unwrap();

        let manifest = ImageManifest::parse(&chunks[&image]).unwrap();
        let joined: Vec<_> = manifest.layers[1].chunks().map(|name| &chunks[name][..]).collect();
        assert!(joined.len() == 2 && joined.concat() == layer);
        assert_eq!((chunks.len(), manifest.is_built_as("id")), (4, true));

        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&layer).unwrap();
        for stored in [gzip.finish().unwrap(), built::pack(&layer)] {
            assert_eq!(chunks_of(&saved(&layer, &stored)).unwrap().0, image);
        }
    }

    #[test]
    fn only_a_missing_layer_gets_the_hint_about_docker() {
        let layer = tar_of(&[("a", b"text")]);
        let error = chunks_of(&saved(&layer, b"")).unwrap_err();
        assert!(error.to_string().starts_with("it lacks the layer `sha256:"), "{error}");
        assert!(hint(&error).unwrap().contains("update Docker"));

        assert_eq!(hint(&chunks_of(b"").unwrap_err()), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(64)
        })]

        #[test]
        fn archive_that_is_cut_off_or_altered_gives_no_image(end in 0_usize..5_100, at in 1_536_usize..3_584) {
            let layer = tar_of(&[("a", b"text")]);
            let mut archive = saved(&layer, &layer);
            prop_assert!(chunks_of(&archive).is_ok() && chunks_of(&archive[..end]).is_err());

            archive[at] ^= 1;
            prop_assert!(chunks_of(&archive).is_err());
        }
    }
}
