//! Writes an image to a disk and reads it back. The image may be compressed by zstd.

use std::io::{self, BufRead as _, BufReader, Read};

use crate::engine::partition_table::reader;
use crate::engine::source::{Source, TransferError};
use crate::wire::payload::key::{SIGNATURE_BYTES, TrustedKeys};
use base::board::Board;
use base::disk::DiskFile;
use base::image::{Uuid, gpt};
use base::sha256::Sha256;

/// Size of one read or write, in bytes. The partition table fits into one.
const PIECE_BYTES: usize = 1 << 20;

/// Beginning of a file that zstd has compressed.
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Error while an image is written.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("cannot read the image")]
    Read(#[source] io::Error),
    #[error("the file is not a disk image")]
    NoImage,
    /// The image is shorter than its partition table says.
    #[error("the image is cut off: it has {bytes} of {whole_bytes} bytes")]
    Cut {
        bytes: u64,
        /// Size by its table.
        whole_bytes: u64,
    },
    #[error("the image is for {found}, not for {wanted}")]
    Board { found: Board, wanted: Board },
    #[error("the image is not signed with a trusted key")]
    Signature,
    #[error("the image does not have the hash that the feed names")]
    Digest,
    #[error("the image does not fit on the disk, which has {0} bytes")]
    TooLarge(u64),
    #[error("cannot write the image")]
    Write(#[source] io::Error),
    /// The disk has other data than those written.
    #[error("the disk is damaged: it changed what was written at byte {0}")]
    Damaged(u64),
}

/// Proof that an image is the right one.
#[derive(Debug, Clone)]
pub enum Proof {
    /// Trusted keys, and the signature of its SHA-256.
    Signature(TrustedKeys, [u8; SIGNATURE_BYTES]),
    /// Its SHA-256, from a signed feed.
    Digest([u8; 32]),
}

/// Reads an image. Refuses one for another board, and all that [`write()`] would refuse for a disk of this size.
pub fn verify(
    source: &mut dyn Source,
    proof: Option<&Proof>,
    (board, room_bytes): (Board, u64),
    progress: &mut dyn FnMut(u64),
) -> Result<(), ImageError> {
    if proof.is_none() {
        // Only the table and the size of a plain file can be wrong.
        let first = piece(&mut SourceReader::new(source, false))?;
        if !first.starts_with(&ZSTD) {
            check_board(&first, board)?;
            return check_size(size_of(source)?, whole_bytes(&first)?, room_bytes);
        }
    }
    let mut check = |at, piece: Vec<u8>| if at == 0 { check_board(&piece, board) } else { Ok(()) };
    unpack(source, proof, room_bytes, &mut check, progress)
}

/// Refuses the first piece of an image for another board.
fn check_board(first: &[u8], wanted: Board) -> Result<(), ImageError> {
    let read =
        |at: u64, bytes| Some(first.get(usize::try_from(at).ok()?..)?.get(..bytes)?.to_vec());
    let all = gpt::read_partitions(512, first.len() as u64 / 512, read);
    match gpt::board(&all.unwrap_or_default()) {
        Some(found) if found != wanted => Err(ImageError::Board { found, wanted }),
        Some(_) | None => Ok(()),
    }
}

/// Writes an image. A proof is checked again before the disk can boot. `progress` receives the written part
/// in percent.
pub fn write(
    source: &mut dyn Source,
    proof: Option<&Proof>,
    disk: &dyn DiskFile,
    progress: &mut dyn FnMut(u64),
) -> Result<(), ImageError> {
    let room_bytes = disk.len().map_err(ImageError::Write)?;
    // Five sixths of an image are zeros, which are faster to compare than to sum up.
    let zeros = vec![0; PIECE_BYTES];
    let sum_of = |piece: &[u8]| (*piece != zeros[..piece.len()]).then(|| crc32c::crc32c(piece));

    let (mut sums, mut first) = (Vec::new(), Vec::new());
    let mut put = |at, piece: Vec<u8>| {
        let sum = sum_of(&piece);
        sums.push((sum, piece.len()));
        if at == 0 {
            first = piece;
            Ok(())
        } else if sum.is_none() {
            disk.write_zeros(at, piece.len() as u64).map_err(ImageError::Write)
        } else {
            disk.write_at(at, &piece).map_err(ImageError::Write)
        }
    };
    unpack(source, proof, room_bytes, &mut put, progress)?;

    disk.sync().and_then(|()| disk.write_at(0, &first)).map_err(ImageError::Write)?;
    disk.sync().and_then(|()| disk.drop_cache()).map_err(ImageError::Write)?;
    let mut piece = vec![0; PIECE_BYTES];
    for (number, (sum, bytes)) in sums.into_iter().enumerate() {
        let at = (number * PIECE_BYTES) as u64;
        disk.read_at(at, &mut piece[..bytes]).map_err(ImageError::Write)?;
        if sum_of(&piece[..bytes]) != sum {
            return Err(ImageError::Damaged(at));
        }
    }
    Ok(())
}

/// Gives a written disk and its EFI system partition random UUIDs. A boot tells disks apart by them.
pub fn give_own_uuids(disk: &dyn DiskFile) -> io::Result<()> {
    let [guid, esp] = [(); 2].map(|()| Uuid::of_random(base::random::secret()));
    for (at, bytes) in gpt::with_own_uuids(512, (guid, Some(esp)), reader(disk)) {
        disk.write_at(at, &bytes)?;
    }
    disk.sync()
}

/// Passes each piece of an image to `put`, with its offset.
fn unpack(
    source: &mut dyn Source,
    proof: Option<&Proof>,
    room_bytes: u64,
    put: &mut dyn FnMut(u64, Vec<u8>) -> Result<(), ImageError>,
    progress: &mut dyn FnMut(u64),
) -> Result<(), ImageError> {
    source.read_in_order();
    let file_bytes = size_of(source)?;
    let mut reader =
        BufReader::with_capacity(PIECE_BYTES, SourceReader::new(source, proof.is_some()));
    let is_compressed = reader.fill_buf().map_err(ImageError::Read)?.starts_with(&ZSTD);
    let mut copy = |image: &mut dyn Read| {
        let mut next = piece(image)?;
        let (whole_bytes, mut at) = (whole_bytes(&next)?, 0);
        check_size(if is_compressed { whole_bytes } else { file_bytes }, whole_bytes, room_bytes)?;
        loop {
            let end = at + next.len() as u64;
            if next.is_empty() || end > room_bytes {
                return check_size(end, whole_bytes, room_bytes);
            }
            put(at, next)?;
            progress((end * 100 / whole_bytes).min(100));
            (at, next) = (end, piece(image)?);
        }
    };
    if is_compressed {
        let mut image =
            zstd::stream::read::Decoder::with_buffer(&mut reader).map_err(ImageError::Read)?;
        copy(&mut image)?;
    } else {
        copy(&mut reader)?;
    }
    let digest = reader.into_inner().finish().map_err(ImageError::Read)?;
    match proof {
        Some(Proof::Signature(keys, signature)) if !keys.verify(&digest, signature) => {
            Err(ImageError::Signature)
        }
        Some(Proof::Digest(named)) if named[..] != digest => Err(ImageError::Digest),
        Some(_) | None => Ok(()),
    }
}

fn size_of(source: &dyn Source) -> Result<u64, ImageError> {
    source.size_bytes().map_err(|error| ImageError::Read(io::Error::other(error)))
}

/// Returns the size of an image by its partition table, whose copy is in the last sector.
fn whole_bytes(first: &[u8]) -> Result<u64, ImageError> {
    let table = first.get(512..1024).and_then(gpt::header).ok_or(ImageError::NoImage)?;
    Ok(table.other_sector.saturating_add(1).saturating_mul(512))
}

fn check_size(bytes: u64, whole_bytes: u64, room_bytes: u64) -> Result<(), ImageError> {
    match bytes {
        _ if bytes.max(whole_bytes) > room_bytes => Err(ImageError::TooLarge(room_bytes)),
        _ if bytes < whole_bytes => Err(ImageError::Cut { bytes, whole_bytes }),
        _ => Ok(()),
    }
}

fn piece(image: &mut dyn Read) -> Result<Vec<u8>, ImageError> {
    let mut piece = Vec::with_capacity(PIECE_BYTES);
    image.take(PIECE_BYTES as u64).read_to_end(&mut piece).map_err(ImageError::Read)?;
    Ok(piece)
}

/// Reads a source from its beginning to its end, and computes its SHA-256 if there is a proof.
struct SourceReader<'a> {
    source: &'a mut dyn Source,
    at: u64,
    sum: Option<Sha256>,
}

impl<'a> SourceReader<'a> {
    fn new(source: &'a mut dyn Source, is_signed: bool) -> Self {
        Self { source, at: 0, sum: is_signed.then(Sha256::default) }
    }

    /// Reads the rest, and returns the SHA-256 of the whole source.
    fn finish(mut self) -> io::Result<Vec<u8>> {
        io::copy(&mut self, &mut io::sink())?;
        Ok(self.sum.map_or_default(|sum| sum.finalize().to_vec()))
    }
}

impl Read for SourceReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let failed = |error: TransferError| io::Error::other(error);
        let left = self.source.size_bytes().map_err(failed)?.saturating_sub(self.at);
        let bytes = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        if bytes == 0 {
            return Ok(0);
        }
        let data = self.source.read(self.at, bytes).map_err(failed)?;
        buffer[..bytes].copy_from_slice(&data);
        if let Some(sum) = &mut self.sum {
            sum.update(&data);
        }
        self.at += bytes as u64;
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::engine::devices::tests::memory_file;
    use crate::engine::partition_table;
    use crate::engine::source::FileSource;
    use crate::wire::payload::key::tests::pair;

    fn image() -> Vec<u8> {
        let image = memory_file(&[]);
        partition_table::create(&*image, 3 << 20, &["USR-A"]);
        image.write_at(2 << 20, b"data").unwrap();
        let mut bytes = vec![0; 3 << 20];
        image.read_at(0, &mut bytes).unwrap();
        bytes
    }

    fn written(image: &[u8], secret: u8) -> Result<Vec<u8>, ImageError> {
        let target = memory_file(&vec![7; 4 << 20]);
        let mut source = FileSource::new(memory_file(image));
        let signature = pair(secret).0.sign(&Sha256::digest(image));
        let proof = Proof::Signature(pair(1).1, signature);
        let verdict = verify(&mut source, Some(&proof), (Board::Amd64, 4 << 20), &mut |_| {});
        let result = write(&mut source, Some(&proof), &*target, &mut |_| {});
        assert_eq!(format!("{verdict:?}"), format!("{result:?}"), "it fails only after erasing");
        let mut bytes = vec![0; 3 << 20];
        target.read_at(0, &mut bytes).unwrap();
        assert!(result.is_ok() || bytes[..PIECE_BYTES] == vec![7; PIECE_BYTES], "it may boot");
        result.map(|()| bytes)
    }

    #[test]
    fn image_is_written_whole() {
        let image = image();
        assert!(written(&image, 1).unwrap() == image);
        let compressed = zstd::encode_all(&image[..], 3).unwrap();
        assert!(written(&compressed, 1).unwrap() == image);
    }

    #[test]
    fn bad_image_never_boots() {
        let image = image();
        assert_matches!(written(&image, 2), Err(ImageError::Signature));
        assert_matches!(written(&image[512..], 1), Err(ImageError::NoImage));
        assert_matches!(written(b"text", 1), Err(ImageError::NoImage));
        let cut = &image[..2 << 20];
        for cut in [cut, &zstd::encode_all(cut, 3).unwrap()] {
            assert_matches!(written(cut, 1), Err(ImageError::Cut { .. }));
        }
        let large = [&image[..], &vec![1; 2 << 20]].concat();
        assert_matches!(written(&large, 1), Err(ImageError::TooLarge(_)));
        let compressed = zstd::encode_all(&image[..], 3).unwrap();
        assert_matches!(written(&compressed[..compressed.len() - 9], 1), Err(ImageError::Read(_)));
    }

    #[test]
    fn image_of_the_other_board_is_refused() {
        for bytes in [image(), zstd::encode_all(&image()[..], 3).unwrap()] {
            let mut source = FileSource::new(memory_file(&bytes));
            let verdict = verify(&mut source, None, (Board::Arm64, 4 << 20), &mut |_| {});
            assert_matches!(verdict, Err(ImageError::Board { found: Board::Amd64, .. }));
        }
    }
}
