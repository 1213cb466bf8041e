// Table columns for the bytes in each storage tier.
import { bytes, sentence } from "../lib/format.js";

const TIERS = ["memory", "disk", "cloud"];

export const TIER_COLUMNS = TIERS.map((tier) => [
  sentence(tier),
  (row) => bytes(row.tiers?.[tier]?.bytes),
  "number",
]);
