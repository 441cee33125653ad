// Prepares file names and patches for display. The sandbox chooses both, so they are untrusted.

/** Control characters other than tab, and characters that are invisible or reorder the text around them. */
const HIDDEN = /(?!\t)[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu

export function escapeHidden(text: string): string {
  return text.replace(HIDDEN, (character) => (character === '\r' ? '\\r' : `\\u{${character.codePointAt(0)?.toString(16)}}`))
}

/** Returns the first `limit` lines of a patch, and the number of remaining lines. */
export function splitPatch(patch: string, limit: number): { lines: string[]; omitted: number } {
  const lines = patch.split('\n').slice(0, -1)
  return { lines: lines.slice(0, limit).map(escapeHidden), omitted: Math.max(0, lines.length - limit) }
}
