/** SHA-256 (FIPS 180-4), because a page that is served over plain HTTP has no `crypto.subtle`. */

const PRIMES: number[] = [];
for (let n = 2; PRIMES.length < 64; n++) if (PRIMES.every((prime) => n % prime)) PRIMES.push(n);

const fractionBits = (root: number) => ((root % 1) * 2 ** 32) | 0;
const INITIAL_STATE = PRIMES.slice(0, 8).map(Math.sqrt).map(fractionBits);
const ROUND_CONSTANTS = PRIMES.map(Math.cbrt).map(fractionBits);

type State = [number, number, number, number, number, number, number, number];

export function sha256(data: Uint8Array): Uint8Array {
  const padded = new Uint8Array(Math.ceil((data.length + 9) / 64) * 64);
  const view = new DataView(padded.buffer);
  padded.set(data);
  padded[data.length] = 0x80;
  view.setBigUint64(padded.length - 8, BigInt(data.length * 8));
  let state = INITIAL_STATE as State;
  for (let at = 0; at < padded.length; at += 64) state = compress(state, view, at);
  state.forEach((word, index) => view.setInt32(4 * index, word));
  return padded.slice(0, 32);
}

function compress(state: State, view: DataView, at: number): State {
  const words = new Int32Array(64);
  for (let t = 0; t < 16; t++) words[t] = view.getInt32(at + 4 * t);
  for (let t = 16; t < 64; t++) {
    const [x, y] = [words[t - 15]!, words[t - 2]!];
    const sigma0 = rotate(x, 7) ^ rotate(x, 18) ^ (x >>> 3);
    const sigma1 = rotate(y, 17) ^ rotate(y, 19) ^ (y >>> 10);
    words[t] = words[t - 16]! + sigma0 + words[t - 7]! + sigma1;
  }
  let working = state;
  for (let t = 0; t < 64; t++) {
    const [a, b, c, d, e, f, g, h] = working;
    const sum0 = rotate(a, 2) ^ rotate(a, 13) ^ rotate(a, 22);
    const sum1 = rotate(e, 6) ^ rotate(e, 11) ^ rotate(e, 25);
    const t1 = h + sum1 + ((e & f) ^ (~e & g)) + ROUND_CONSTANTS[t]! + words[t]!;
    const t2 = sum0 + ((a & b) ^ (a & c) ^ (b & c));
    working = [(t1 + t2) | 0, a, b, c, (d + t1) | 0, e, f, g];
  }
  return working.map((word, index) => (word + state[index]!) | 0) as State;
}

function rotate(word: number, bits: number): number {
  return (word >>> bits) | (word << (32 - bits));
}
