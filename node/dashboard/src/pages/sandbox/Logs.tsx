import { Code, NativeSelect, Stack } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type Sandbox, fetchToolbox } from '../../api/client'
import { ErrorAlert } from '../../components/feedback'

interface Session {
  sessionId: string
  commands: { id: string; command: string }[] | null
}

const POLL_INTERVAL_MS = 3_000
const MAX_VISIBLE_CHARS = 100_000
const ENTRYPOINT_OPTION = { value: '/process/session/entrypoint/logs', label: 'Entrypoint' }

/** Shows the output of the entrypoint and of session commands. */
export function Logs({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [selectedPath, setSelectedPath] = useState<string>()
  const sessions = useQuery({
    queryKey: ['sessions', sandbox.id],
    queryFn: async () => (await (await fetchToolbox(sandbox.id, '/process/session')).json()) as Session[],
    refetchInterval: POLL_INTERVAL_MS,
  })
  const commandOptions = (sessions.data ?? []).flatMap(({ sessionId, commands }) =>
    (commands ?? []).map(({ id, command }) => ({
      value: `/process/session/${encodeURIComponent(sessionId)}/command/${encodeURIComponent(id)}/logs`,
      label: `${sessionId}: ${command.slice(0, 80)}`,
    })),
  )
  const path = selectedPath ?? (commandOptions.at(-1) ?? ENTRYPOINT_OPTION).value
  const log = useQuery({
    queryKey: ['log', sandbox.id, path],
    queryFn: async () => {
      const response = await fetchToolbox(sandbox.id, path, { headers: { accept: 'application/json' } })
      return ((await response.json()) as { output: string }).output
    },
    enabled: sessions.isSuccess,
    // Stop polling when the log is large.
    refetchInterval: ({ state }) => (state.data?.length ?? 0) < MAX_VISIBLE_CHARS && POLL_INTERVAL_MS,
  })
  return (
    <Stack>
      <NativeSelect label="Process" data={[ENTRYPOINT_OPTION, ...commandOptions]} value={path} onChange={(event) => setSelectedPath(event.currentTarget.value)} />
      <ErrorAlert error={sessions.error ?? log.error} />
      <LogOutput text={log.data} />
    </Stack>
  )
}

/** Shows the end of a log, without control characters. */
export function LogOutput({ text }: { text: string | undefined }): ReactNode {
  return (
    <Code block tabIndex={0} mah="60vh" mih={200} p="sm" bg="var(--surface)" bd="1px solid var(--border)">
      {text?.slice(-MAX_VISIBLE_CHARS).replace(/[^\P{Cc}\n\t]/gu, '') || 'No output yet.'}
    </Code>
  )
}
