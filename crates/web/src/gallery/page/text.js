// @ts-check
// Formats numbers, dates, names and errors.

/** The number of distinct failures or warnings that a report lists. */
const MAX_REPORTED = 3;
const MAX_JOINED = 8;

const WITHHELD_REASONS = {
  revoked: 'You ended access to the same or similar photos earlier.',
  removed: 'You removed the same or similar photos from an album earlier.',
  expired: 'The encrypted copy has expired. To share the photo, add its original again.',
  old_copy: 'The views have moved to a newer version.',
};

/** @type {(count: number, noun: string) => string} */
export const plural = (count, noun) => `${count.toLocaleString('en')} ${noun}${count === 1 ? '' : 's'}`;

/** @type {(time: number) => string} */
export const formatTime = (time) => new Date(time).toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'short' });

/** Compares names in natural order: "2.jpg" comes before "10.jpg". */
export const compareNames = new Intl.Collator(undefined, { numeric: true }).compare;

/** @type {(names: string[]) => string} */
export const listNames = (names) => (names.length < 3 ? names.join(' and ') : `${names[0]} and ${names.length - 1} more`);

/** @type {(names: string[]) => string} Like `listNames`, where it matters that the reader sees them. */
export function joinNames(names) {
  const listed = names.length > MAX_JOINED ? [...names.slice(0, MAX_JOINED), `${names.length - MAX_JOINED} more`] : names;
  return new Intl.ListFormat('en').format(listed);
}

/** @type {(photos: { name: string }[]) => string} */
export const namePhotos = (photos) => (photos.length === 1 ? photos[0].name : plural(photos.length, 'photo'));

/** @param {unknown} error */
export function describeError(error) {
  if (error instanceof TypeError) return 'Cannot reach the gallery; hint: start it again, and open the new address that it shows';
  return error instanceof Error ? error.message : String(error);
}

/** @type {(withheld: import('./api.js').Withheld[], keyOf: (photo: import('./api.js').Withheld) => string) => Map<string, string[]>} */
function groupNames(withheld, keyOf) {
  /** @type {Map<string, string[]>} */
  const groups = new Map(withheld.map((photo) => [keyOf(photo), []]));
  for (const photo of withheld) groups.get(keyOf(photo))?.push(photo.name);
  return groups;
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
    /** @type {import('./api.js').Withheld[]} */
    this.withheld = [];
    this.cleanedCount = 0;
    /** @type {string | null} Why the action stopped early. */
    this.error = null;
  }

  /** @param {import('./api.js').Report} report */
  add({ failures, warnings, withheld, cleaned, error }) {
    for (const failure of failures) this.addFailure(failure.name, failure.error);
    this.addWarnings(warnings);
    this.withheld = this.withheld.concat(withheld);
    this.cleanedCount += cleaned;
    if (error !== null) this.stop(error);
  }

  /** @param {string} error */
  stop(error) {
    this.error ??= error;
  }

  get isStopped() {
    return this.error !== null;
  }

  get canRestore() {
    return this.withheld.some(({ reason }) => reason === 'revoked' || reason === 'removed');
  }

  get locationNote() {
    return this.cleanedCount ? ` The location was removed from ${plural(this.cleanedCount, 'photo')}.` : '';
  }

  /** @type {(photoCount: number, recipient: string) => number} */
  countDelivered(photoCount, recipient) {
    const withheld = this.withheld.filter((photo) => photo.recipient?.toLowerCase() === recipient.toLowerCase());
    return photoCount - this.failureCount - withheld.length;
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
    if (this.failureCount || this.isStopped) return 'bad';
    return this.warnings.size || this.withheld.length ? 'warning' : 'good';
  }

  /** Returns the first few problems of each kind, and the remaining ones. */
  lines() {
    const failures = [...this.failures].map(([reason, names]) =>
      `${listNames(names)} ${names.length === 1 ? 'was' : 'were'} not ${this.participle}: ${reason}`);
    const byCause = groupNames(this.withheld, ({ recipient, reason }) => `${recipient === null ? '' : ` for ${recipient}`}. ${WITHHELD_REASONS[reason]}`);
    const withheld = [...byCause].map(([cause, names]) => `${listNames(names)} ${names.length === 1 ? 'was' : 'were'} left out${cause}`);
    const kinds = [this.error === null ? [] : [`Stopped: ${this.error}`], failures, withheld, [...this.warnings].map((warning) => `Warning: ${warning}`)];
    return { first: kinds.flatMap((lines) => lines.slice(0, MAX_REPORTED)), rest: kinds.flatMap((lines) => lines.slice(MAX_REPORTED)) };
  }
}
