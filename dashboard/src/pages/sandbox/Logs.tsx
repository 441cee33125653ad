import { Code, NativeSelect, Stack } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type Sandbox, toolbox } from '../../api/client'
import { Failed } from '../../components/feedback'

interface Session {
  sessionId: string
  commands: { id: string; command: string }[] | null
}

const EVERY_MS = 3_000
const SHOWN_CHARS = 100_000
const ENTRYPOINT = { value: '/process/session/entrypoint/logs', label: 'Entrypoint' }

/** Shows the output of the entrypoint and of session commands. */
export function Logs({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [chosen, setChosen] = useState<string>()
  const sessions = useQuery({
    queryKey: ['sessions', sandbox.id],
    queryFn: async () => (await (await toolbox(sandbox.id, '/process/session')).json()) as Session[],
    refetchInterval: EVERY_MS,
  })
  const commands = (sessions.data ?? []).flatMap(({ sessionId, commands }) =>
    (commands ?? []).map(({ id, command }) => ({
      value: `/process/session/${encodeURIComponent(sessionId)}/command/${encodeURIComponent(id)}/logs`,
      label: `${sessionId}: ${command.slice(0, 80)}`,
    })),
  )
  const path = chosen ?? (commands.at(-1) ?? ENTRYPOINT).value
  const log = useQuery({
    queryKey: ['log', sandbox.id, path],
    queryFn: async () => {
      const response = await toolbox(sandbox.id, path, { headers: { accept: 'application/json' } })
      return ((await response.json()) as { output: string }).output
    },
    enabled: sessions.isSuccess,
    // Stop polling when the log is large.
    refetchInterval: ({ state }) => (state.data?.length ?? 0) < SHOWN_CHARS && EVERY_MS,
  })
  return (
    <Stack>
      <NativeSelect label="Process" data={[ENTRYPOINT, ...commands]} value={path} onChange={(event) => setChosen(event.currentTarget.value)} />
      <Failed error={sessions.error ?? log.error} />
      <Code block tabIndex={0} mah="60vh" mih={200} p="sm" bg="var(--surface)" bd="1px solid var(--border)">
        {log.data?.slice(-SHOWN_CHARS).replace(/[^\P{Cc}\n\t]/gu, '') || 'No output yet.'}
      </Code>
    </Stack>
  )
}
