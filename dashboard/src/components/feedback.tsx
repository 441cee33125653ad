// Error messages, notifications and confirmation dialogs.

import { Alert, Button, Group, Modal, Stack, Text } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { notifications } from '@mantine/notifications'
import { type UseMutationResult, useMutation, useQueryClient } from '@tanstack/react-query'
import { CircleAlert, type LucideIcon } from 'lucide-react'
import type { ReactNode } from 'react'

import { IconButton } from './IconButton'

export function errorMessage(error: unknown): string {
  return error instanceof Error ? error.message : String(error)
}

export function Failed({ error }: { error: unknown }): ReactNode {
  return error ? (
    <Alert color="red" icon={<CircleAlert size={16} />} py="sm" role="alert">
      {errorMessage(error)}
    </Alert>
  ) : null
}

/** Omits `mutateAsync`, whose caller would show the error a second time. */
export type Action<T> = Omit<UseMutationResult<unknown, Error, T>, 'mutateAsync'>

/** Wraps a request so that it refetches the affected queries. Its errors are left for a form to show. */
export function useSubmit<T = void>(act: (input: T) => Promise<unknown>, ...changes: string[]): (input: T) => Promise<unknown> {
  const queries = useQueryClient()
  return (input) => act(input).finally(() => Promise.all(changes.map((change) => queries.invalidateQueries({ queryKey: [change] }))))
}

/** Like `useSubmit`, but for controls outside forms: errors appear as notifications. */
export function useAction<T = void>(act: (input: T) => Promise<unknown>, ...changes: string[]): Action<T> {
  return useMutation<unknown, Error, T>({
    mutationFn: useSubmit(act, ...changes),
    onError: (error) => {
      const message = errorMessage(error)
      notifications.show({ id: message, color: 'red', title: 'Request failed', message, autoClose: 10_000, closeButtonProps: { 'aria-label': 'Dismiss' } })
    },
  })
}

interface Confirmation {
  /** The label of both the button and its confirmation. */
  label: string
  question: string
  onConfirm: () => void
}

interface ConfirmProps extends Confirmation {
  disabled?: boolean
  loading?: boolean
  /** Replaces the button's text. */
  Icon?: LucideIcon
}

/** A button that asks for confirmation before an irreversible action. */
export function Confirm({ disabled, loading, Icon, ...confirmation }: ConfirmProps): ReactNode {
  const [opened, { open, close }] = useDisclosure(false)
  const button = { onClick: open, disabled, loading }
  return (
    <>
      {Icon ? (
        <IconButton label={confirmation.label} Icon={Icon} {...button} />
      ) : (
        <Button c={disabled ? undefined : 'red'} variant="default" size="compact-sm" {...button}>
          {confirmation.label}
        </Button>
      )}
      <ConfirmModal opened={opened} onClose={close} {...confirmation} />
    </>
  )
}

export function ConfirmModal({ opened, onClose, label, question, onConfirm }: Confirmation & { opened: boolean; onClose: () => void }): ReactNode {
  const confirm = (): void => {
    onClose()
    onConfirm()
  }
  return (
    <Modal opened={opened} onClose={onClose} title={label} centered>
      <Stack>
        <Text style={{ overflowWrap: 'anywhere' }}>{question}</Text>
        <Group justify="flex-end" gap="xs">
          <Button variant="default" onClick={onClose} data-autofocus>
            Cancel
          </Button>
          <Button color="red" onClick={confirm}>
            {label}
          </Button>
        </Group>
      </Stack>
    </Modal>
  )
}
