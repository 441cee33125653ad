type Labels = Record<string, string>

/** Returns only the user's edits, so that changes by other clients are kept. */
export function diffLabels(original: Labels, edited: Labels): { set: Labels; remove: string[] } {
  const [before, after] = [new Map(Object.entries(original)), new Map(Object.entries(edited))]
  // A text input drops line breaks, which is not an edit.
  const changed = [...after].filter(([key, value]) => value !== before.get(key)?.replace(/[\r\n]/g, ''))
  return { set: Object.fromEntries(changed), remove: [...before.keys()].filter((key) => !after.has(key)) }
}
