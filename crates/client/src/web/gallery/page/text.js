// @ts-check
// Formats numbers, dates, names and errors.

/** The number of distinct failures or warnings that a report lists. */
const MAX_REPORTED = 3;

/** @type {(count: number, noun: string) => string} */
export const plural = (count, noun) => `${count.toLocaleString('en')} ${noun}${count === 1 ? '' : 's'}`;

/** @type {(time: number) => string} */
export const formatTime = (time) => new Date(time).toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'short' });

/** Compares names in natural order: "2.jpg" comes before "10.jpg". */
export const compareNames = new Intl.Collator(undefined, { numeric: true }).compare;

/** @type {(names: string[]) => string} */
export const listNames = (names) => (names.length < 3 ? names.join(' and ') : `${names[0]} and ${names.length - 1} more`);

/** @param {unknown} error */
export function describeError(error) {
  if (error instanceof TypeError) return 'Cannot reach the gallery; hint: restart `client serve` and open the URL that it prints';
  return error instanceof Error ? error.message : String(error);
}

/** Collects the failures and warnings of an action on many photos, and summarizes them in a few lines. */
export class BatchReport {
  /** @param {string} participle What happens to each photo, e.g. "encrypted". */
  constructor(participle) {
    this.participle = participle;
    this.failureCount = 0;
    /** @type {Map<string, string[]>} The names of the failed photos, by reason. */
    this.failures = new Map();
    /** @type {Set<string>} */
    this.warnings = new Set();
  }

  /** @type {(name: string, error: unknown) => void} */
  addFailure(name, error) {
    // Errors that differ only in the node or the number of attempts have the same reason.
    const reason = describeError(error).replace(/( \(node \d+\))?(, \d+ attempts in [\d.]+ s)?$/, '');
    this.failures.set(reason, [...(this.failures.get(reason) ?? []), name]);
    this.failureCount += 1;
  }

  /** @param {string[]} warnings */
  addWarnings(warnings) {
    for (const warning of warnings) this.warnings.add(warning);
  }

  /** @returns {import('./controls.js').Tone} */
  get tone() {
    if (this.failureCount) return 'bad';
    return this.warnings.size ? 'warning' : 'good';
  }

  /** Returns the first few problems of each kind, and the remaining ones. */
  lines() {
    const failures = [...this.failures].map(([reason, names]) =>
      `${listNames(names)} ${names.length === 1 ? 'was' : 'were'} not ${this.participle}: ${reason}`);
    const kinds = [failures, [...this.warnings].map((warning) => `Warning: ${warning}`)];
    return { first: kinds.flatMap((lines) => lines.slice(0, MAX_REPORTED)), rest: kinds.flatMap((lines) => lines.slice(MAX_REPORTED)) };
  }
}
