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

export function ErrorAlert({ error }: { error: unknown }): ReactNode {
  return error ? (
    <Alert color="red" icon={<CircleAlert size={16} />} py="sm" role="alert">
      {errorMessage(error)}
    </Alert>
  ) : null
}

/** Omits `mutateAsync`, whose caller would show the error a second time. */
export type Action<T> = Omit<UseMutationResult<unknown, Error, T>, 'mutateAsync'>

/** Wraps a request so that it refetches the affected queries. Its errors are left for a form to show. */
export function useSubmit<T = void>(mutationFn: (input: T) => Promise<unknown>, ...invalidatedKeys: string[]): (input: T) => Promise<unknown> {
  const queryClient = useQueryClient()
  return (input) => mutationFn(input).finally(() => Promise.all(invalidatedKeys.map((key) => queryClient.invalidateQueries({ queryKey: [key] }))))
}

/** Like `useSubmit`, but for controls outside forms: errors appear as notifications. */
export function useAction<T = void>(mutationFn: (input: T) => Promise<unknown>, ...invalidatedKeys: string[]): Action<T> {
  return useMutation<unknown, Error, T>({
    mutationFn: useSubmit(mutationFn, ...invalidatedKeys),
    onError: (error) => {
      const message = errorMessage(error)
      notifications.show({ id: message, color: 'red', title: 'Request failed', message, autoClose: 10_000, closeButtonProps: { 'aria-label': 'Dismiss' } })
    },
  })
}

interface Confirmation {
  /** The label of both the button and its confirmation. */
  label: string
  message: string
  onConfirm: () => void
}

interface ConfirmButtonProps extends Confirmation {
  disabled?: boolean
  loading?: boolean
  /** If set, the button shows this icon instead of its label. */
  Icon?: LucideIcon
}

/** A button that asks for confirmation before an irreversible action. */
export function ConfirmButton({ disabled, loading, Icon, ...confirmation }: ConfirmButtonProps): ReactNode {
  const [opened, { open, close }] = useDisclosure(false)
  const buttonProps = { onClick: open, disabled, loading }
  return (
    <>
      {Icon ? (
        <IconButton label={confirmation.label} Icon={Icon} {...buttonProps} />
      ) : (
        <Button c={disabled ? undefined : 'red'} variant="default" size="compact-sm" {...buttonProps}>
          {confirmation.label}
        </Button>
      )}
      <ConfirmModal opened={opened} onClose={close} {...confirmation} />
    </>
  )
}

export function ConfirmModal({ opened, onClose, label, message, onConfirm }: Confirmation & { opened: boolean; onClose: () => void }): ReactNode {
  const handleConfirm = (): void => {
    onClose()
    onConfirm()
  }
  return (
    <Modal opened={opened} onClose={onClose} title={label} centered>
      <Stack>
        <Text style={{ overflowWrap: 'anywhere' }}>{message}</Text>
        <Group justify="flex-end" gap="xs">
          <Button variant="default" onClick={onClose} data-autofocus>
            Cancel
          </Button>
          <Button color="red" onClick={handleConfirm}>
            {label}
          </Button>
        </Group>
      </Stack>
    </Modal>
  )
}
