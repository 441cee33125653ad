// Actions on several selected sandboxes.

import { Button, Group, Progress, Text } from '@mantine/core'
import { type ReactNode, useRef, useState } from 'react'

import type { SandboxListItem } from '../../api/client'
import { ConfirmButton, errorMessage, useAction } from '../../components/feedback'
import { formatNumber } from '../../format'
import { ACTIONS, type ActionName } from './actions'

/** A browser allows six connections per host, and the list needs one of them. */
const CONCURRENCY = 4
const MAX_LISTED_NAMES = 20

interface BulkActionsProps {
  selected: SandboxListItem[]
  /** Called with the sandboxes for which the action succeeded. The others stay selected. */
  onDone: (succeeded: SandboxListItem[]) => void
}

export function BulkActions({ selected, onDone }: BulkActionsProps): ReactNode {
  const [progress, setProgress] = useState({ attempted: 0, total: 0 })
  const shouldContinueRef = useRef(true)
  const mutation = useAction(async (action: ActionName) => {
    const succeeded: SandboxListItem[] = []
    const failed = new Map<SandboxListItem, unknown>()
    const runWorker = async (queue: SandboxListItem[]): Promise<void> => {
      for (let row = queue.pop(); row && shouldContinueRef.current; row = queue.pop()) {
        try {
          await ACTIONS[action].run(row.id)
          failed.delete(row)
          succeeded.push(row)
        } catch (error) {
          failed.set(row, error)
        }
        setProgress({ attempted: succeeded.length + failed.size, total: selected.length })
      }
    }
    shouldContinueRef.current = true
    setProgress({ attempted: 0, total: selected.length })
    const queue = sortOldestFirst(selected)
    await Promise.all(Array.from({ length: CONCURRENCY }, () => runWorker(queue)))
    // Retry parents, which cannot be deleted until their forks are gone.
    if (action === 'Delete') await runWorker(sortOldestFirst([...failed.keys()]))
    onDone(succeeded)
    const [firstFailure] = failed
    if (firstFailure) throw new Error(`${failed.size} of ${selected.length} failed. ${firstFailure[0].name}: ${errorMessage(firstFailure[1])}`)
  }, 'sandboxes')

  if (mutation.isPending) {
    return (
      <Group gap="xs">
        <Progress aria-label={mutation.variables} value={progress.total && (100 * progress.attempted) / progress.total} w={160} />
        <Text>{`${mutation.variables}: ${progress.attempted} of ${progress.total}`}</Text>
        <Button size="compact-sm" variant="default" onClick={() => (shouldContinueRef.current = false)}>
          Cancel remaining
        </Button>
      </Group>
    )
  }
  if (!selected.length) return null
  const listedNames = selected.slice(0, MAX_LISTED_NAMES).map((row) => row.name)
  return (
    <Group gap="xs">
      <Text size="xs">{formatNumber(selected.length)} selected</Text>
      {(['Start', 'Stop', 'Archive', 'Fork'] as const).map((action) => (
        <Button key={action} size="compact-sm" variant="default" onClick={() => mutation.mutate(action)}>
          {action}
        </Button>
      ))}
      <ConfirmButton
        label={`Delete ${formatNumber(selected.length)}`}
        message={`This permanently deletes these sandboxes and their files: ${listedNames.join(', ')}${selected.length > MAX_LISTED_NAMES ? ` and ${selected.length - MAX_LISTED_NAMES} more` : ''}`}
        onConfirm={() => mutation.mutate('Delete')}
      />
    </Group>
  )
}

/** Workers take rows from the end, so forks are processed before their parents. */
function sortOldestFirst(rows: SandboxListItem[]): SandboxListItem[] {
  return rows.toSorted((a, b) => Date.parse(a.createdAt) - Date.parse(b.createdAt))
}
