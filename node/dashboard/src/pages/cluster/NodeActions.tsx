// Cordons and drains a node.

import { Button, Group, Menu, Modal, Progress, Stack, Text } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { useMutation, useQuery } from '@tanstack/react-query'
import { Ellipsis } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { type ClusterNode, api, unwrap } from '../../api/client'
import { ErrorAlert, useAction } from '../../components/feedback'
import { IconButton } from '../../components/IconButton'
import { useIsMounted } from '../../components/hooks'
import { pluralize } from '../../format'
import { isUp } from './health'

const nodeParams = (id: string) => ({ params: { path: { id } } })
const cordon = (id: string) => api.PUT('/cluster/nodes/{id}/cordon', nodeParams(id))
const uncordon = (id: string) => api.DELETE('/cluster/nodes/{id}/cordon', nodeParams(id))
const drainStep = (id: string, body: { dryRun?: boolean } = {}) => unwrap(api.POST('/cluster/nodes/{id}/drain', { ...nodeParams(id), body }))
const formatWorkloadCount = (count: number): string => pluralize(count, 'running sandbox or volume', 'running sandboxes and volumes')

export function NodeActions({ node }: { node: ClusterNode }): ReactNode {
  const [isDrainDialogOpen, { open, close }] = useDisclosure(false)
  const isCordoned = node.health === 'cordoned'
  const toggleCordon = useAction(() => (isCordoned ? uncordon : cordon)(node.id), 'cluster')
  return (
    <>
      <Menu position="bottom-end" width={150}>
        <Menu.Target>
          <IconButton label={`Actions for ${node.name}`} Icon={Ellipsis} disabled={!isUp(node)} />
        </Menu.Target>
        <Menu.Dropdown>
          <Menu.Item onClick={() => toggleCordon.mutate()}>{isCordoned ? 'Uncordon' : 'Cordon'}</Menu.Item>
          <Menu.Item onClick={open}>Drain</Menu.Item>
        </Menu.Dropdown>
      </Menu>
      <Modal opened={isDrainDialogOpen} onClose={close} title={`Drain ${node.name}`} closeOnClickOutside={false} centered>
        <DrainForm node={node} onClose={close} />
      </Modal>
    </>
  )
}

/** Each request moves one sandbox or volume, so closing the dialog stops the drain. */
function DrainForm({ node: { id, name }, onClose }: { node: ClusterNode; onClose: () => void }): ReactNode {
  const isMounted = useIsMounted()
  const [movedCount, setMovedCount] = useState(0)
  const plan = useQuery({ queryKey: ['drain', id], queryFn: () => drainStep(id, { dryRun: true }), staleTime: Infinity, refetchInterval: false, gcTime: 0 })
  const drain = useMutation({
    mutationFn: async () => {
      await cordon(id)
      for (;;) {
        const step = await drainStep(id)
        if (!step.moved || !isMounted()) return step
        setMovedCount((count) => count + 1)
      }
    },
  })
  const unmovableCount = (drain.data ?? plan.data)?.staying
  return (
    <Stack>
      {plan.data && drain.isIdle ? (
        <Text>
          This cordons {name} and moves {formatWorkloadCount(plan.data.left)} to other nodes. Moved sandboxes keep their files, but their processes may be terminated.
        </Text>
      ) : null}
      {drain.isIdle ? null : (
        <>
          <Progress aria-label="Drain progress" value={drain.isSuccess ? 100 : (100 * movedCount) / Math.max(1, movedCount, plan.data?.left ?? 0)} animated={drain.isPending} />
          <Text role="status">
            {drain.isSuccess ? `${name} is drained. ` : ''}Moved {formatWorkloadCount(movedCount)}.{' '}
            {drain.isPending ? 'Keep this dialog open.' : 'Uncordon the node to use it again.'}
          </Text>
        </>
      )}
      {unmovableCount ? <Text c="orange">{pluralize(unmovableCount, 'running sandbox', 'running sandboxes')} cannot be moved and will stay on {name}.</Text> : null}
      <ErrorAlert error={plan.error ?? drain.error} />
      <Group justify="flex-end" gap="xs">
        <Button variant="default" onClick={onClose} data-autofocus>
          {drain.isSuccess ? 'Done' : 'Cancel'}
        </Button>
        {drain.isSuccess ? null : (
          <Button color="red" loading={plan.isPending || drain.isPending} disabled={plan.isError} onClick={() => drain.mutate()}>
            {drain.isError ? 'Retry' : 'Drain'}
          </Button>
        )}
      </Group>
    </Stack>
  )
}
