/** XXH3-64 with the default secret and a seed of 0. */

const SECRET_HEX =
  "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f" +
  "cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c" +
  "3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8" +
  "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364" +
  "eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e" +
  "2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e";
const SECRET = new DataView(Uint8Array.fromHex(SECRET_HEX).buffer);
const PRIME32_1 = 0x9e3779b1n;
const PRIME32_2 = 0x85ebca77n;
const PRIME32_3 = 0xc2b2ae3dn;
const PRIME64_1 = 0x9e3779b185ebca87n;
const PRIME64_2 = 0xc2b2ae3d27d4eb4fn;
const PRIME64_3 = 0x165667b19e3779f9n;
const PRIME64_4 = 0x85ebca77c2b2ae63n;
const PRIME64_5 = 0x27d4eb2f165667c5n;
const PRIME_MX1 = 0x165667919e3779f9n;
const PRIME_MX2 = 0x9fb21c651e98df25n;
const STRIPE_BYTES = 64;
const STRIPES_PER_BLOCK = 16;

const u64 = (value: bigint) => BigInt.asUintN(64, value);
const read32 = (view: DataView, at: number) => BigInt(view.getUint32(at, true));
const read64 = (view: DataView, at: number) => view.getBigUint64(at, true);
const secret = (at: number) => read64(SECRET, at);
const rotateLeft = (value: bigint, bits: bigint) => u64(value << bits) | (value >> (64n - bits));

/** Hashes the first `length` bytes of `input`. */
export function xxh3(input: DataView, length: number): bigint {
  if (length === 0) return avalancheXxh64(secret(56) ^ secret(64));
  if (length <= 3) return hashUpTo3(input, length);
  if (length <= 8) return hashUpTo8(input, length);
  if (length <= 16) return hashUpTo16(input, length);
  if (length <= 128) return hashUpTo128(input, length);
  if (length <= 240) return hashUpTo240(input, length);
  return hashLong(input, length);
}

function hashUpTo3(input: DataView, length: number): bigint {
  const combined =
    (input.getUint8(length >> 1) << 24) |
    (input.getUint8(0) << 16) |
    (length << 8) |
    input.getUint8(length - 1);
  return avalancheXxh64(BigInt(combined >>> 0) ^ read32(SECRET, 0) ^ read32(SECRET, 4));
}

function hashUpTo8(input: DataView, length: number): bigint {
  let hash = ((read32(input, 0) << 32n) | read32(input, length - 4)) ^ secret(8) ^ secret(16);
  hash = u64((hash ^ rotateLeft(hash, 49n) ^ rotateLeft(hash, 24n)) * PRIME_MX2);
  hash = u64((hash ^ ((hash >> 35n) + BigInt(length))) * PRIME_MX2);
  return hash ^ (hash >> 28n);
}

function hashUpTo16(input: DataView, length: number): bigint {
  const low = read64(input, 0) ^ secret(24) ^ secret(32);
  const high = read64(input, length - 8) ^ secret(40) ^ secret(48);
  const swappedLow = input.getBigUint64(0) ^ SECRET.getBigUint64(24) ^ SECRET.getBigUint64(32);
  return avalanche(BigInt(length) + swappedLow + high + multiplyAndFold(low, high));
}

function hashUpTo128(input: DataView, length: number): bigint {
  let sum = BigInt(length) * PRIME64_1;
  for (let at = 0; 2 * at < length; at += 16) {
    sum += mix16(input, at, 2 * at) + mix16(input, length - at - 16, 2 * at + 16);
  }
  return avalanche(sum);
}

function hashUpTo240(input: DataView, length: number): bigint {
  let sum = BigInt(length) * PRIME64_1;
  for (let at = 0; at < 128; at += 16) sum += mix16(input, at, at);
  sum = avalanche(sum);
  for (let at = 128; at + 16 <= length; at += 16) sum += mix16(input, at, at - 125);
  return avalanche(sum + mix16(input, length - 16, 119));
}

function hashLong(input: DataView, length: number): bigint {
  let lanes = BigUint64Array.of(
    PRIME32_3, PRIME64_1, PRIME64_2, PRIME64_3, PRIME64_4, PRIME32_2, PRIME64_5, PRIME32_1,
  );
  const accumulate = (at: number, secretAt: number) => {
    for (let lane = 0; lane < 8; lane++) {
      const word = read64(input, at + 8 * lane);
      const keyed = word ^ secret(secretAt + 8 * lane);
      lanes[lane ^ 1]! += word;
      lanes[lane]! += (keyed & 0xffffffffn) * (keyed >> 32n);
    }
  };
  for (let stripe = 0; (stripe + 1) * STRIPE_BYTES < length; stripe++) {
    accumulate(stripe * STRIPE_BYTES, 8 * (stripe % STRIPES_PER_BLOCK));
    if ((stripe + 1) % STRIPES_PER_BLOCK === 0) {
      lanes = lanes.map((sum, lane) => (sum ^ (sum >> 47n) ^ secret(128 + 8 * lane)) * PRIME32_1);
    }
  }
  accumulate(length - STRIPE_BYTES, 121);
  lanes = lanes.map((sum, lane) => sum ^ secret(11 + 8 * lane));
  let sum = BigInt(length) * PRIME64_1;
  for (let lane = 0; lane < 8; lane += 2) sum += multiplyAndFold(lanes[lane]!, lanes[lane + 1]!);
  return avalanche(sum);
}

function mix16(input: DataView, at: number, secretAt: number): bigint {
  const low = read64(input, at) ^ secret(secretAt);
  return multiplyAndFold(low, read64(input, at + 8) ^ secret(secretAt + 8));
}

function multiplyAndFold(left: bigint, right: bigint): bigint {
  const product = left * right;
  return u64(product) ^ (product >> 64n);
}

function avalanche(sum: bigint): bigint {
  let hash = u64(sum);
  hash = u64((hash ^ (hash >> 37n)) * PRIME_MX1);
  return hash ^ (hash >> 32n);
}

function avalancheXxh64(value: bigint): bigint {
  let hash = u64((value ^ (value >> 33n)) * PRIME64_2);
  hash = u64((hash ^ (hash >> 29n)) * PRIME64_3);
  return hash ^ (hash >> 32n);
}
