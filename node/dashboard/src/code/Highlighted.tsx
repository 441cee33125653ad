import { classHighlighter, highlightCode } from '@lezer/highlight'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { loadLanguage } from './languages'

/** Renders read-only code in the language that `fileName` implies. */
export default function Highlighted({ code, fileName }: { code: string; fileName: string }): ReactNode {
  const { data: language } = useQuery({
    queryKey: ['language', fileName],
    queryFn: async () => (await loadLanguage(fileName)) ?? null,
    staleTime: Infinity,
    refetchInterval: false,
  })
  if (!language) return code
  const tokens: ReactNode[] = []
  const append = (text: string, className?: string): void => {
    tokens.push(
      <span key={tokens.length} className={className}>
        {text}
      </span>,
    )
  }
  highlightCode(code, language.parser.parse(code), classHighlighter, append, () => append('\n'))
  return tokens
}
