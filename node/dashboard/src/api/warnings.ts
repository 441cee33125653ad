// The API's warnings, which arrive as headers of the form `Warning: 299 - "text"`.

/** Returns the warnings in a header. Browsers join repeated headers with commas. */
export function parseWarnings(header: string | null): string[] {
  return Array.from((header ?? '').matchAll(/299 - "((?:[^"\\]|\\.)*)"/g), ([, text = '']) => text.replace(/\\(.)/g, '$1'))
}
