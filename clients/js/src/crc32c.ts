const POLYNOMIAL = 0x82f63b78;

// Entry 256 * n + b is the checksum of the byte b followed by n zero bytes.
const TABLE = Int32Array.from({ length: 8 * 256 }, (_, index) => {
  let crc = index & 255;
  for (let bits = 8 + 8 * (index >> 8); bits; bits--) crc = (crc >>> 1) ^ (crc & 1 ? POLYNOMIAL : 0);
  return crc;
});

/** Computes the CRC32C of `view` from `start` to its end, with the slicing-by-8 algorithm. */
export function crc32c(view: DataView, start: number): number {
  const end = view.byteLength;
  let crc = -1;
  let at = start;
  for (; at + 8 <= end; at += 8) {
    crc = lookUp(crc ^ view.getInt32(at, true), 1024) ^ lookUp(view.getInt32(at + 4, true), 0);
  }
  for (; at < end; at++) crc = (crc >>> 8) ^ TABLE[(crc ^ view.getUint8(at)) & 255]!;
  return ~crc >>> 0;
}

function lookUp(word: number, base: number): number {
  return (
    TABLE[base + 768 + (word & 255)]! ^
    TABLE[base + 512 + ((word >>> 8) & 255)]! ^
    TABLE[base + 256 + ((word >>> 16) & 255)]! ^
    TABLE[base + (word >>> 24)]!
  );
}
