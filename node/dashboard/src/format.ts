const BYTE_UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB']

export function formatBytes(count: number): string {
  const power = Math.min(BYTE_UNITS.length - 1, count < 1 ? 0 : Math.floor(Math.log2(count) / 10))
  return `${(count / 1024 ** power).toFixed(power ? 1 : 0)} ${BYTE_UNITS[power]}`
}

export function formatNumber(value: number): string {
  return value > 0 && value < 0.005 ? '<0.01' : value.toLocaleString('en', { maximumFractionDigits: value < 100 ? 2 : 0 })
}

/** Formats a count with its noun, such as “2 sandboxes”. */
export function pluralize(count: number, singular: string, plural = `${singular}s`): string {
  return `${formatNumber(count)} ${count === 1 ? singular : plural}`
}

export const capitalize = (text: string): string => text.charAt(0).toUpperCase() + text.slice(1)

export const isUuid = (text: string): boolean => /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/.test(text)

/** Shortens the UUID that stands in for a missing name. */
export function shortName(name: string): string {
  return isUuid(name) ? `${name.slice(0, 13)}…` : name
}
