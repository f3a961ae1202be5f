// @ts-check
// Smooths low rates. A frame counts the requests of about one second, so a steady 1 req/s arrives as 0, 1 and 2.

/** @typedef {{ at: number, rate: number | null | undefined }} Sample A rate per second, at a time in milliseconds. */

/** Below this rate, one request more or less changes a second's count by over 10%. */
const LOW_RATE = 10;
/** Holds ten requests at 1 req/s, which is about what the demo sends after its report. */
export const SMOOTHING_WINDOW_MS = 10_000;

/**
 * Returns the rate to show at a time. A rate that was high recently stays exact, so that a stall shows immediately.
 * @param {Sample[]} samples In chronological order.
 * @param {number} at The time of one of the samples.
 * @returns {{ rate: number | null, isAverage: boolean }}
 */
export function rateAt(samples, at) {
  const recent = samples.filter((sample) => sample.at <= at && sample.at > at - SMOOTHING_WINDOW_MS);
  const latest = recent.at(-1)?.rate ?? null;
  const wasHigh = recent.some(({ rate }) => rate != null && rate >= LOW_RATE);
  if (latest === null || wasHigh) return { rate: latest, isAverage: false };

  let sum = 0;
  let totalWeight = 0;
  for (const [index, { rate }] of recent.entries()) {
    if (rate == null) continue;
    // The weights fall toward both ends, or the average would jump whenever a request enters or leaves the window.
    const weight = Math.min(index + 1, recent.length - index);
    sum += weight * rate;
    totalWeight += weight;
  }
  return { rate: sum / totalWeight, isAverage: true };
}

/**
 * Formats a rate, with one decimal if it is low.
 * @param {number | null | undefined} rate
 */
export function formatRate(rate) {
  if (rate == null) return '–';
  return rate.toFixed(rate < LOW_RATE ? 1 : 0);
}
