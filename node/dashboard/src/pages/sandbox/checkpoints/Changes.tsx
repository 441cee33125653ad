// The files that differ between a checkpoint and another one or the live disk, with their changed lines.

import { Box, Button, Code, Group, Paper, Stack, Text, TextInput } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { useQuery } from '@tanstack/react-query'
import { type FormEvent, type ReactNode, useState } from 'react'

import { type FileChange, api, unwrap } from '../../../api/client'
import { ErrorAlert } from '../../../components/feedback'
import { Loading } from '../../../components/layout'
import { pluralize } from '../../../format'
import { escapeHidden, splitPatch } from './patch'

const CHANGES_LIMIT = 200
const LINES_LIMIT = 2_000
/** Shorter patches are expanded at first. */
const EXPANDED_PATCH_LENGTH = 2_000

const OMISSIONS = { binary: 'binary', too_large: 'larger than 1 MiB', limit_reached: 'filter by path to see its lines' }
const LINE_COLORS: Record<string, string> = { '+': 'var(--success)', '-': 'var(--danger)', '@': 'var(--text-dimmed)' }

/** Without `to`, compares with the live disk. */
export function Changes({ sandboxId, from, to }: { sandboxId: string; from: string; to?: string }): ReactNode {
  const [path, setPath] = useState('')
  const query = { from, path: path || undefined, limit: CHANGES_LIMIT, patch: true }
  const { data, error, isFetching, refetch } = useQuery({
    queryKey: ['checkpoint-diff', sandboxId, to, query],
    queryFn: (): Promise<{ total: number; changes: FileChange[] }> =>
      to
        ? unwrap(api.GET('/sandbox/{sandboxIdOrName}/checkpoints/{checkpoint}/diff', { params: { path: { sandboxIdOrName: sandboxId, checkpoint: to }, query } }))
        : unwrap(api.GET('/sandbox/{sandboxIdOrName}/diff', { params: { path: { sandboxIdOrName: sandboxId }, query } })),
    // Checkpoints are immutable, and reading the live disk freezes the sandbox briefly, so only the user refreshes a diff.
    staleTime: Infinity,
    gcTime: 0,
    refetchInterval: false,
  })
  const handleSubmit = (event: FormEvent<HTMLFormElement>): void => {
    event.preventDefault()
    const entered = new FormData(event.currentTarget).get('path')
    if (entered === path) void refetch()
    else if (typeof entered === 'string') setPath(entered)
  }
  return (
    <Stack gap={4}>
      <form onSubmit={handleSubmit}>
        <Group gap="xs" wrap="nowrap">
          <TextInput name="path" aria-label="Path" placeholder="Only below this path, such as /srv/app" size="xs" flex={1} />
          <Button type="submit" variant="default" size="xs" loading={isFetching}>
            Refresh
          </Button>
        </Group>
      </form>
      <ErrorAlert error={error} />
      {data || error ? null : <Loading />}
      {/* Paths can repeat, because invalid UTF-8 is replaced. */}
      {data?.changes.map((file, index) => <Change key={`${index}:${file.path}`} file={file} />)}
      {data?.total === 0 ? <Text c="dimmed">No files changed.</Text> : null}
      {data && data.total > data.changes.length ? <Text c="dimmed">{data.total - data.changes.length} more. Filter by path to see them.</Text> : null}
    </Stack>
  )
}

function Change({ file: { change, path, type, patch, patchOmitted } }: { file: FileChange }): ReactNode {
  const [isExpanded, { toggle }] = useDisclosure((patch?.length ?? 0) < EXPANDED_PATCH_LENGTH)
  const name = escapeHidden(path)
  const notes = [type !== 'file' && type, patchOmitted && OMISSIONS[patchOmitted], patch === '' && change === 'modified' && 'same content']
  return (
    <>
      <Group gap="xs" wrap="nowrap" align="baseline">
        <Text c="dimmed" w={64} flex="none">{change}</Text>
        <Text ff="monospace" style={{ overflowWrap: 'anywhere' }}>{name}</Text>
        <Text c="dimmed">{notes.filter(Boolean).join(', ')}</Text>
        {patch ? (
          <Button variant="subtle" size="compact-xs" flex="none" aria-label={`Lines of ${name}`} aria-expanded={isExpanded} onClick={toggle}>
            Lines
          </Button>
        ) : null}
      </Group>
      {patch && isExpanded ? <Lines patch={patch} /> : null}
    </>
  )
}

function Lines({ patch }: { patch: string }): ReactNode {
  const { lines, omitted } = splitPatch(patch, LINES_LIMIT)
  return (
    <Paper withBorder p="xs" bg="var(--page)" fz={13} ff="monospace" style={{ whiteSpace: 'pre-wrap', overflowWrap: 'anywhere' }}>
      {lines.map((line, index) => (
        <Box key={index} c={LINE_COLORS[line.charAt(0)]}>{line}</Box>
      ))}
      {omitted ? <Text c="dimmed">{pluralize(omitted, 'more line')}. To see all lines, run <Code>atoll checkpoint diff SANDBOX --patch</Code>.</Text> : null}
    </Paper>
  )
}
