type Labels = Record<string, string>

/** Applies the user's edits of `original` to `current`, so that changes by other clients are kept. */
export function mergeLabels(original: Labels, edited: Labels, current: Labels): Labels {
  const [before, after, merged] = [new Map(Object.entries(original)), new Map(Object.entries(edited)), new Map(Object.entries(current))]
  for (const key of before.keys()) if (!after.has(key)) merged.delete(key)
  // A text input drops line breaks, which is not an edit.
  for (const [key, value] of after) if (value !== before.get(key)?.replace(/[\r\n]/g, '')) merged.set(key, value)
  return Object.fromEntries(merged)
}
