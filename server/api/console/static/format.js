// Conversions from the JSON form of protobuf, in which 64-bit integers, durations and bytes are strings.

/** Shown for a value that is not known. */
export const NONE = "–";

const threeDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const grouped = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const compactDigits = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const timeOfDay = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" });
const dateAndTime = new Intl.DateTimeFormat("en", { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });

export const count = (n) => grouped.format(n);
export const compact = (n) => compactDigits.format(n);
export const plural = (n, noun) => `${count(n)} ${noun}${Number(n) === 1 ? "" : "s"}`;
export const percent = (fraction) => (Number.isFinite(fraction) ? `${(100 * fraction).toFixed(1)}%` : NONE);
export const sum = (items, pick) => items.reduce((total, item) => total + Number(pick(item) ?? 0), 0);

/** Formats a byte count in binary units, such as "1.5 GiB". */
export function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(n, 1)) / 10), units.length - 1);
  const scaled = n / 1024 ** power;
  return `${(scaled < 1000 ? threeDigits : grouped).format(scaled)} ${units[power]}`;
}

/** Converts a protobuf duration, such as "1.5s", to a number. An absent one is 0. */
export const seconds = (value) => parseFloat(value ?? 0);

/** Formats seconds in the largest unit that fits, such as "2.5 min". */
export function duration(totalSeconds) {
  if (!Number.isFinite(totalSeconds)) {
    return NONE;
  }
  const units = [
    ["d", 86400],
    ["h", 3600],
    ["min", 60],
    ["s", 1],
    ["ms", 1e-3],
    ["µs", 1e-6],
  ];
  const [name, size] = units.find(([, size]) => totalSeconds >= size) ?? ["s", 1];
  return `${threeDigits.format(totalSeconds / size)} ${name}`;
}

/** Formats a Date, a protobuf timestamp or Unix milliseconds in local time. Today's date is left out. */
export function time(value) {
  const date = new Date(value);
  return (date.toDateString() === new Date().toDateString() ? timeOfDay : dateAndTime).format(date);
}

/** Turns an enum value into words: enumName("PLAN_STATE_DONE", "PLAN_STATE") is "done". */
export const enumName = (value, prefix) => String(value).replace(`${prefix}_`, "").replaceAll("_", " ").toLowerCase();

export const TIER_NAMES = { TIER_HBM: "HBM", TIER_RAM: "RAM", TIER_NVME: "NVMe", TIER_REMOTE: "Peers" };

export function base64ToHex(text) {
  return Array.from(atob(text), (c) => c.charCodeAt(0).toString(16).padStart(2, "0")).join("");
}

export const shortID = (base64) => base64ToHex(base64).slice(0, 8);
export const toBase64 = (octets) => btoa(Array.from(octets, (octet) => String.fromCharCode(octet)).join(""));
export const hexToBase64 = (hex) => toBase64((hex.match(/../g) ?? []).map((digits) => parseInt(digits, 16)));
