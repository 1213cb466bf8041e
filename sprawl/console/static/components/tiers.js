// Table columns for the bytes in each storage tier.
import { bytes, sentence } from "../lib/format.js";

const TIERS = ["memory", "disk", "cloud"];

/** The API counts a message in the fastest tier that has it, but the disk also has those in memory. */
export function storedBytes(tiers, tier) {
  if (!tiers?.[tier]) return null;
  return Number(tiers[tier].bytes) + (tier === "disk" ? Number(tiers.memory.bytes) : 0);
}

export const TIER_COLUMNS = TIERS.map((tier) => [
  sentence(tier),
  (row) => bytes(storedBytes(row.tiers, tier)),
  "number",
]);
