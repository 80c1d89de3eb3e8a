# Partitions of the disk, in order. The types are those of the Discoverable Partitions
# Specification; `usr` and `usr-verity` stand for those of the board.
# docs/formats/image.md describes the purpose of each partition. ROOT is last,
# because it grows. BIOS-BOOT is added in the space before the first one. The first five
# have the sizes of released disks, which each update must fit.
- { label: EFI-SYSTEM,   mebibytes: 256, kind: c12a7328-f81f-11d2-ba4b-00a0c93ec93b }
- { label: USR-A,        mebibytes: 512, kind: usr }
- { label: USR-A-VERITY, mebibytes: 8,   kind: usr-verity }
- { label: USR-B,        mebibytes: 512, kind: usr }
- { label: USR-B-VERITY, mebibytes: 8,   kind: usr-verity }
- { label: OEM,          mebibytes: 64,  kind: 0fc63daf-8483-4772-8e79-3d69d8477de4 }
- { label: ROOT,         mebibytes: 1024, kind: 4f68bce3-e8cd-4db1-96e7-fbcaf984b709 }
