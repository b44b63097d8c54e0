# Marks this folder as the root for `npm run changeset`. Without this file, Changesets takes the top folder, whose only workspace is `tools`.
