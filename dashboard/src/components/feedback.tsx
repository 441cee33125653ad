// Error messages, notifications and confirmation dialogs.

import { Alert, Button, Group, Modal, Stack, Text } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { notifications } from '@mantine/notifications'
import { type UseMutationResult, useMutation, useQueryClient } from '@tanstack/react-query'
import type { ReactNode } from 'react'

export function errorMessage(error: unknown): string {
  return error instanceof Error ? error.message : String(error)
}

export function Failed({ error }: { error: unknown }): ReactNode {
  return error ? (
    <Alert color="red" title="Request failed" role="alert">
      {errorMessage(error)}
    </Alert>
  ) : null
}

export type Action<T> = UseMutationResult<unknown, Error, T>

/** Runs a mutation, shows its error, and refetches the affected queries. */
export function useAction<T = void>(act: (input: T) => Promise<unknown>, ...changes: string[]): Action<T> {
  const queries = useQueryClient()
  return useMutation({
    mutationFn: act,
    onError: (error) => {
      notifications.show({ color: 'red', title: 'Request failed', message: errorMessage(error), autoClose: 10_000 })
    },
    onSettled: () => Promise.all(changes.map((change) => queries.invalidateQueries({ queryKey: [change] }))),
  })
}

interface ConfirmProps {
  /** The label of both the button and its confirmation. */
  label: string
  question: string
  onConfirm: () => void
  disabled?: boolean
  loading?: boolean
}

/** A button that asks for confirmation before an irreversible action. */
export function Confirm({ label, question, onConfirm, disabled, loading }: ConfirmProps): ReactNode {
  const [opened, { open, close }] = useDisclosure(false)
  return (
    <>
      <Button color="red" variant="light" size="compact-sm" onClick={open} disabled={disabled} loading={loading}>
        {label}
      </Button>
      <Modal opened={opened} onClose={close} title={label} centered>
        <Stack>
          <Text>{question}</Text>
          <Group justify="flex-end">
            <Button variant="default" onClick={close} data-autofocus>
              Cancel
            </Button>
            <Button
              color="red"
              onClick={() => {
                close()
                onConfirm()
              }}
            >
              {label}
            </Button>
          </Group>
        </Stack>
      </Modal>
    </>
  )
}
