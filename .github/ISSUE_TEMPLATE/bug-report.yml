name: Bug report
description: A lock, a transaction or a message is wrong.
body:
  - type: markdown
    attributes:
      value: Remove passwords, addresses and personal data from what you paste. Report a vulnerability in private, as SECURITY.md says.
  - type: textarea
    id: behaviour
    attributes:
      label: What happened, and what did you expect?
      description: Add the locked method and the options of `LockModule`, or a small program that shows it.
    validations: { required: true }
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: Paste the output of `node -v` and `npm ls --depth=0 nestjs-distributed-lock @nestjs/core`. Add the versions of your ORM, driver and servers, and any proxy such as PgBouncer.
    validations: { required: true }
  - type: dropdown
    id: strategy
    attributes:
      label: Strategy
      description: The log line that begins with "Locks:" names it at the start.
      multiple: true
      options:
        - redisLock()
        - typeormLock()
        - sqlLock()
        - quorumLock()
        - memoryLock()
        - My own
    validations: { required: true }
  - type: dropdown
    id: data-layer
    attributes:
      label: Data layer
      description: What does the locked method send its queries through?
      multiple: true
      options:
        - TypeORM
        - MikroORM
        - Prisma
        - Drizzle
        - Sequelize
        - Knex
        - Kysely
        - nestjs-cls
        - typeorm-transactional
        - Another one
        - No database
    validations: { required: true }
  - type: input
    id: code
    attributes:
      label: The error's code
      description: The value of `error.code`, such as `LOCK_BUSY` or `LOCK_LOST`. Write "no error" if there was none.
    validations: { required: true }
  - type: textarea
    id: log
    attributes:
      label: Error and log
      description: The error's message, its stack and its `cause`, and the library's warnings.
      render: text
