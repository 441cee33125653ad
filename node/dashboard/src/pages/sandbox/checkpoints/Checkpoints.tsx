import { Badge, Button, Checkbox, Code, Group, Stack, Text, TextInput, Timeline } from '@mantine/core'
import { notifications } from '@mantine/notifications'
import { useQuery } from '@tanstack/react-query'
import { Bookmark, Clock, Undo2 } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type Checkpoint, type Sandbox, api, unwrap } from '../../../api/client'
import { Dialog, type FormValues } from '../../../components/Dialog'
import { ConfirmButton, ErrorAlert, useAction, useSubmit } from '../../../components/feedback'
import { EmptyState, Loading } from '../../../components/layout'
import { RelativeTime } from '../../../components/values'
import { Changes } from './Changes'

/** Shows a sandbox's checkpoints and rollbacks as a timeline, newest first. */
export function Checkpoints({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const params = { path: { sandboxIdOrName: sandbox.id } }
  const { data, error } = useQuery({
    queryKey: ['checkpoints', sandbox.id],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/checkpoints', { params })),
  })
  const create = useSubmit(({ name }: Record<string, string>) => api.POST('/sandbox/{sandboxIdOrName}/checkpoints', { params, body: { name } }), 'checkpoints')
  const { data: rollbacks = [] } = useQuery({
    queryKey: ['checkpoints', sandbox.id, 'rollbacks'],
    queryFn: () => unwrap(api.GET('/sandbox/{sandboxIdOrName}/rollbacks', { params })),
  })
  const checkpointItems = (data ?? []).map((checkpoint, index) => ({
    at: checkpoint.createdAt,
    item: (
      <Timeline.Item key={checkpoint.id} bullet={checkpoint.automatic ? <Clock size={14} /> : <Bookmark size={14} />}>
        <Entry sandbox={sandbox} checkpoint={checkpoint} previous={data?.[index - 1]} />
      </Timeline.Item>
    ),
  }))
  const rollbackItems = rollbacks.map(({ checkpointId, checkpointName, createdAt }) => ({
    at: createdAt,
    item: (
      <Timeline.Item key={createdAt} bullet={<Undo2 size={14} />}>
        <Group gap="xs">
          <Text c="dimmed" style={{ overflowWrap: 'anywhere' }}>Rollback to {checkpointName ?? checkpointId}</Text>
          <RelativeTime timestamp={createdAt} />
        </Group>
      </Timeline.Item>
    ),
  }))
  const newestFirst = [...checkpointItems, ...rollbackItems].sort((a, b) => Date.parse(a.at) - Date.parse(b.at)).reverse()
  return (
    <Stack>
      <Group justify="space-between">
        <Text c="dimmed">
          Roll the sandbox back to an earlier state. The label <Code>atoll/checkpoint-history</Code> adds automatic checkpoints.
        </Text>
        <Dialog label="New checkpoint" onSubmit={create}>
          <TextInput name="name" label="Name" placeholder="Optional" data-autofocus />
        </Dialog>
      </Group>
      <ErrorAlert error={error} />
      {data || error ? null : <Loading />}
      {data?.length === 0 ? <EmptyState Icon={Bookmark}>No checkpoints yet. Create one before a risky change.</EmptyState> : null}
      <Timeline bulletSize={26} lineWidth={2}>
        {newestFirst.map(({ item }) => item)}
      </Timeline>
    </Stack>
  )
}

function Entry({ sandbox, checkpoint, previous }: { sandbox: Sandbox; checkpoint: Checkpoint; previous?: Checkpoint }): ReactNode {
  const [diff, setDiff] = useState<'previous' | 'live'>()
  const diffButton = (kind: typeof diff, label: string): ReactNode => (
    <Button variant="default" size="compact-sm" aria-expanded={diff === kind} onClick={() => setDiff(diff === kind ? undefined : kind)}>
      {label}
    </Button>
  )
  const params = { path: { sandboxIdOrName: sandbox.id, checkpoint: checkpoint.id } }
  const name = checkpoint.name ?? checkpoint.id
  const restore = useSubmit(async ({ save }: FormValues) => {
    if (save) {
      const body = { name: `before-rollback-${new Date().toISOString().replace(/[-:]/g, '')}`, keep: checkpoint.id }
      await api.POST('/sandbox/{sandboxIdOrName}/checkpoints', { params: { path: { sandboxIdOrName: sandbox.id } }, body })
    }
    await api.POST('/sandbox/{sandboxIdOrName}/checkpoints/{checkpoint}/restore', { params, body: {} })
    notifications.show({ message: `Rolled back to ${name}`, closeButtonProps: { 'aria-label': 'Dismiss' } })
  }, 'sandboxes', 'checkpoints')
  const remove = useAction(() => api.DELETE('/sandbox/{sandboxIdOrName}/checkpoints/{checkpoint}', { params }), 'checkpoints')
  return (
    <Stack gap="xs">
      <Group justify="space-between">
        <Group gap="xs">
          <Text fw={500} style={{ overflowWrap: 'anywhere' }}>{checkpoint.automatic ? 'Automatic' : name}</Text>
          {checkpoint.hasMemory ? <Badge variant="default">With memory</Badge> : null}
          <RelativeTime timestamp={checkpoint.createdAt} />
        </Group>
        <Group gap="xs">
          {previous ? diffButton('previous', 'Changes') : null}
          {diffButton('live', 'Compare with live disk')}
          <Dialog label="Roll back" submitLabel="Roll back" variant="default" size="compact-sm" onSubmit={restore}>
            <Text style={{ overflowWrap: 'anywhere' }}>
              This restarts {sandbox.name} from checkpoint {name}. Changes that no checkpoint has saved are lost.
            </Text>
            <Checkbox name="save" label="Save the current state as a checkpoint first" defaultChecked />
          </Dialog>
          <ConfirmButton label="Delete" message={`This permanently deletes checkpoint ${name}.`} loading={remove.isPending} onConfirm={() => remove.mutate()} />
        </Group>
      </Group>
      {diff === 'previous' && previous ? <Changes sandboxId={sandbox.id} from={previous.id} to={checkpoint.id} /> : null}
      {diff === 'live' ? <Changes sandboxId={sandbox.id} from={checkpoint.id} /> : null}
    </Stack>
  )
}
