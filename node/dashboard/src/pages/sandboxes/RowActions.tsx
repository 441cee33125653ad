import { Group, Menu } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { Ellipsis, Folder, SquareTerminal, Trash2 } from 'lucide-react'
import type { ReactNode } from 'react'
import { Link } from 'react-router'

import type { SandboxListItem } from '../../api/client'
import { ConfirmModal, useAction } from '../../components/feedback'
import { IconButton } from '../../components/IconButton'
import { ACTIONS, type ActionName, getTransitions } from './actions'

export function RowActions({ sandbox }: { sandbox: SandboxListItem }): ReactNode {
  const { id, name, state } = sandbox
  const [isDeleteDialogOpen, { open, close }] = useDisclosure(false)
  const mutation = useAction((action: ActionName) => ACTIONS[action].run(id), 'sandboxes')
  const [primaryAction] = getTransitions(sandbox)
  const renderMenuItem = (label: ActionName): ReactNode => {
    const { Icon } = ACTIONS[label]
    return (
      <Menu.Item key={label} leftSection={<Icon size={14} />} onClick={() => mutation.mutate(label)}>
        {label}
      </Menu.Item>
    )
  }
  return (
    <Group gap={4} wrap="nowrap" justify="flex-end">
      {primaryAction ? (
        <IconButton label={`${primaryAction} ${name}`} Icon={ACTIONS[primaryAction].Icon} visibleFrom="sm" loading={mutation.isPending} onClick={() => mutation.mutate(primaryAction)} />
      ) : null}
      <Menu position="bottom-end" width={170}>
        <Menu.Target>
          <IconButton label={`Actions for ${name}`} Icon={Ellipsis} />
        </Menu.Target>
        <Menu.Dropdown>
          {state === 'started' ? (
            <>
              <Menu.Item component={Link} to={`/sandboxes/${id}/terminal`} leftSection={<SquareTerminal size={14} />}>
                Terminal
              </Menu.Item>
              <Menu.Item component={Link} to={`/sandboxes/${id}/files`} leftSection={<Folder size={14} />}>
                Files
              </Menu.Item>
              {renderMenuItem('Fork')}
              <Menu.Divider />
            </>
          ) : null}
          {getTransitions(sandbox).map(renderMenuItem)}
          <Menu.Item c="red" leftSection={<Trash2 size={14} />} onClick={open}>
            Delete
          </Menu.Item>
        </Menu.Dropdown>
      </Menu>
      {isDeleteDialogOpen ? (
        <ConfirmModal opened onClose={close} label="Delete" message={`This permanently deletes ${name} and its files.`} onConfirm={() => mutation.mutate('Delete')} />
      ) : null}
    </Group>
  )
}
