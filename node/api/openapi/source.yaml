# The source of openapi.json. To regenerate that file, run: make docs
#
# This is OpenAPI 3.1 with the following abbreviations:
#
#   a name in place of a schema,   A reference to the component with that name. A schema that is not defined here
#   parameter or header            is derived from the Go type with that name in node/api/schema.
#   json: SCHEMA                   A body of type application/json.
#   go: FOLDER.TYPE                A schema derived from a Go type. The keywords beside it override the derived ones.
#   role: ROLE                     The role that the operation requires, or "any" or "none".
#   errors: [STATUS]               The error statuses of an operation, in addition to those that every operation has.
#   head: false                    The GET operation has no HEAD counterpart.
#
# A parameter is a query parameter unless it says otherwise. Lists of parameters may be nested.

openapi: 3.1.0
info:
  title: Starling HTTP API
  version: "1"
  description: |
    Starling is a leaderless, replicated key-value store. Every node accepts every request. The admin port serves all
    routes, and the client port serves those that are not marked with `x-admin-port`.

    A client must observe these rules, which code generators do not know:

    - Status 300 is a normal response to a read. It means that the key has several concurrent values (siblings).
      Send `Accept: application/json` with every request, or the siblings arrive as `multipart/mixed`.
    - To replace a value, send the `X-Starling-Context` header of your latest response for that key. A PUT without it
      adds a sibling.
    - Percent-encode the dots and slashes in a key, so that no library or proxy normalizes the path.
    - Headers named `X-Starling-Meta-*` are stored with a value and returned by reads.
    - Ignore unknown fields in responses, because later releases may add some. Unknown fields, query parameters and
      `X-Starling-*` headers in requests are rejected. A field that is `null` in a request counts as omitted.

    An unknown path gets status 404 with the code `no_route`, and an unsupported method gets status 405. The exception is a
    PUT of `/kv/{bucket}`, which gets status 400 because the key is missing.
servers:
  - {url: /v1, description: The node and port that served this description.}
tags:
  - {name: values, description: "Read, write, list and watch keys."}
  - {name: types, description: "Counters, sets, hashes, sorted sets and expiry."}
  - {name: buckets, description: Bucket properties and operations on whole buckets.}
  - {name: access, description: Authentication and access tokens.}
  - {name: cluster, description: Membership and rebalancing.}
  - {name: monitoring, description: "Health checks, metrics and diagnostics."}
  - {name: repair, description: Inspect and repair replicas.}
  - {name: backup, description: The steps that the backup and restore commands perform.}
  - {name: tools, description: "The console, development clusters and this description."}

paths:
  /kv/{bucket}/{key}:
    parameters: &key [bucket, key]
    get:
      operationId: getValue
      tags: [values]
      summary: Read a value or its siblings
      role: read
      parameters:
        - [&common [n, r, w, timeout, sync, hedge, trace], sloppy]
        - &conditions [X-Starling-Context, X-Starling-Session, If-Match, If-None-Match]
        - &exact {name: exact, schema: &bool {type: boolean}, description: Makes the read linearizable. Requires a linearizable bucket.}
        - &monotonic {name: monotonic, schema: *bool, description: Guarantees that no later read with the same `r` returns an older state.}
        - {name: Prefer, in: header, schema: {type: string}, example: handling=strict,
           description: "With `handling=strict`, a key that has only collections gets 409 instead of 404."}
      responses:
        "200":
          description: The key has one value. It is returned with its stored content type, regardless of `Accept`.
          headers: [X-Starling-Context, X-Starling-Session, ETag, X-Starling-Checksum, X-Starling-Expires, Last-Modified, Content-Encoding]
          content: &anyBytes {application/octet-stream: &bytes {schema: {type: string, format: binary}}, "*/*": *bytes}
        "300":
          description: >-
            The key has siblings. Merge them, and write the result with this response's context. The body is JSON only if
            `Accept` prefers `application/json`.
          headers: [X-Starling-Context, X-Starling-Session, ETag, X-Starling-Siblings, X-Starling-Advice]
          content: {application/json: {schema: Siblings}, multipart/mixed: {}}
        "304": {description: The key matches `If-None-Match`., headers: [X-Starling-Context, X-Starling-Session, ETag, X-Starling-Expires]}
      errors: [404, 409, 412, 413, 504]
    put:
      operationId: putValue
      tags: [values]
      summary: Write a value
      description: >-
        The write replaces the values that its context, `If-Match` or `overwrite` selects. Without any of these it adds a
        sibling, unless the bucket uses last write wins. `Content-Type` is stored with the value.
      role: write
      parameters:
        - [*common, sloppy, *conditions, &writeID [X-Starling-Write-Id, X-Starling-Attempt], overwrite]
        - name: ttl
          description: The value expires after this time, from 1 second to 10 years. A bare number means seconds.
          schema: Duration
          example: 30s
        - name: expires
          description: Replaces `ttl` with a time, such as the `X-Starling-Expires` of a read. `never` overrides the bucket's default TTL.
          schema: {type: string}
          example: never
        - name: exclusive
          description: >-
            `true` writes only if the key has no value, and lets at most one concurrent writer succeed. It cannot be combined
            with a context, a condition or `overwrite`. To use a key of a linearizable bucket as a lock, add `ttl`, and renew
            and release it with the latest ETag in `If-Match`. `false` lets concurrent writes with `If-None-Match: *` all succeed.
          schema: *bool
        - {name: Content-Encoding, in: header, schema: &string {type: string}, description: Stored with the value.}
      requestBody: {description: The value. Any content type is allowed., content: {application/octet-stream: *bytes}}
      responses:
        "204":
          description: At least `w` replicas have stored the change.
          headers: [X-Starling-Context, X-Starling-Session, ETag, X-Starling-Siblings, X-Starling-Acked, X-Starling-Hinted, X-Starling-Write-Id]
      errors: [409, 411, 412, 413, 428, 504, 507]
    patch:
      operationId: patchValue
      tags: [values]
      summary: Change fields of a JSON document
      description: >-
        Applies a JSON merge patch (RFC 7396) atomically. The bucket must be linearizable, and both the patch and the stored value must
        be JSON objects. The value keeps its expiry, content type and metadata.
      role: write
      parameters:
        - [*common, X-Starling-Session, If-Match, If-None-Match, *writeID]
        - {name: create, schema: *bool, description: Treats a missing value as an empty object. Otherwise the request gets 404.}
      requestBody: {required: true, content: {application/merge-patch+json: {schema: {type: object}}}}
      responses:
        "200":
          description: The patched document, with its stored content type. A retry gets the current one.
          headers: [X-Starling-Context, X-Starling-Session, ETag, X-Starling-Checksum, X-Starling-Expires, Last-Modified, X-Starling-Write-Id]
          content: *anyBytes
        "204":
          description: The patch was applied, but the document cannot be returned. It may have been deleted since the first attempt.
          headers: [X-Starling-Session, X-Starling-Write-Id]
      errors: [404, 409, 411, 412, 413, 504, 507]
    delete:
      operationId: deleteValue
      tags: [values]
      summary: Delete a value
      description: >-
        Needs a context, `overwrite` or `items`, unless the bucket uses last write wins. In a linearizable bucket, an ETag
        in `If-Match` is enough.
        Without `items`, the key's collections remain, and keep their expiry.
      role: write
      parameters:
        - [*common, sloppy, *conditions, *writeID, overwrite]
        - name: items
          description: Deletes the key's value and all its collections. Cannot be combined with a context or a condition.
          schema: *bool
      responses:
        "204":
          description: At least `w` replicas have stored the change.
          headers: [X-Starling-Context, X-Starling-Session, ETag, X-Starling-Siblings, X-Starling-Holds, X-Starling-Advice,
            X-Starling-Acked, X-Starling-Hinted, X-Starling-Write-Id]
      errors: [409, 412, 413, 428, 504, 507]

  /kv/{bucket}:
    parameters: [bucket]
    get:
      operationId: listKeys
      tags: [values]
      summary: List one page of keys in bytewise order, or query an index
      description: The listing is complete only when a page has no `next`. Earlier pages may be empty.
        With `index`, keys are sorted by their indexed value, `start` and `end` are such values, and `next` is opaque.
      role: read
      parameters:
        - [prefix, after, limit, n, r, timeout, trace]
        - {name: siblings, schema: *bool, description: Lists only keys with siblings.}
        - {name: index, schema: *string, description: The secondary index to query.}
        - {name: equals, schema: *string, description: Selects one indexed value. Cannot be combined with `start` or `end`.}
        - {name: group, schema: *string, description: "The key group, without braces. Only a per-group index has one, and requires it."}
        - name: any_n
          schema: *bool
          description: Reads all replicas that respond, and names the other nodes in `unread`.
        - {name: start, schema: *string, description: "The lowest key to list, in either order."}
        - {name: end, schema: *string, description: "Lists only keys below this one, in either order."}
        - {name: order, schema: {type: string, enum: [asc, desc]}, description: The direction. The default is `asc`.}
        - {name: include, schema: {type: string, enum: [metadata, values]}, description: Adds `entries`. A page then ends after 4 MiB.}
      responses: {"200": {description: A page of keys., json: KeyPage}}
      errors: [404, 413, 504]
    delete:
      operationId: deletePrefix
      tags: [values]
      summary: Delete one page of the keys with a prefix
      description: >-
        Deletes the keys' values and collections. The delete is complete only when a response has no `next`. It is not atomic, and a failed
        request can be repeated. The default `timeout` is 60 seconds. When it ends, the response has the cursor of the first unfinished key.
      role: write
      parameters:
        - {name: prefix, required: true, schema: {type: string, minLength: 1}, example: guest-, description: Selects the keys to delete.}
        - [after, limit, timeout, trace]
        - &quorumOnly
          name: quorum_only
          schema: *bool
          description: Needs only a quorum of replicas, but can miss keys that were written with a smaller `n` than the bucket's.
      responses: {"200": {description: The result for this page., json: DeletedPage}}
      errors: [409, 413, 504, 507]

  /batch:
    post:
      operationId: runBatch
      tags: [values]
      summary: Run up to 1000 reads, writes and deletes
      description: >-
        Each request is authorized separately, and succeeds or fails independently unless the batch is atomic. Only an atomic
        batch takes `X-Starling-Write-Id`.
      role: any
      parameters: [*common, sloppy, *exact, *monotonic, *writeID, X-Starling-Session]
      requestBody: {required: true, json: Batch}
      responses:
        "200": {description: The results in request order., headers: [X-Starling-Write-Id, X-Starling-Session], json: BatchResults}
      errors: [409, 411, 412, 413, 428, 504, 507]

  /watch/{bucket}:
    parameters: [bucket]
    get:
      operationId: watchBucket
      tags: [values]
      summary: Follow the changes in a bucket
      description: Reports each existing key, and then each change. An event may be delivered more than once.
      role: read
      head: false
      parameters:
        - prefix
        - {name: from, schema: {type: string, enum: [now]}, description: Skips the existing keys. Ignored if there is a cursor.}
        - {name: since, schema: *string, description: Resumes from this cursor.}
        - {name: synced, schema: {type: boolean}, description: Adds an event when the watcher has caught up. That ends a long poll.}
        - name: wait
          description: Selects long polling, and waits for up to this time, at most `5m`. Without it, the response never ends.
          schema: {type: string, pattern: '^([0-9]+(\.[0-9]+)?(ms|s|m))+$'}
          example: 30s
        - {name: Last-Event-ID, in: header, schema: *string, description: A cursor that takes precedence over `since`.}
      responses:
        "200":
          description: With `wait`, one page of events. Otherwise server-sent events, whose `id` is a cursor and whose `data` is an Event.
          content: {application/json: {schema: EventPage}, text/event-stream: &text {schema: *string}}
      errors: [504]

  /traces/{id}:
    parameters:
      - {name: id, in: path, schema: *string, example: 5f0c6e1d9a3b7c42e8d1a6b09c374f25, description: The `X-Starling-Trace` of a response.}
    get:
      operationId: getTrace
      tags: [monitoring]
      summary: Get the timeline of a traced request
      description: Any node returns the trace, if the client may read all buckets in it. Each node keeps its last 256 traces in memory.
      role: any
      parameters:
        - {name: wait, schema: *string, example: 2s, description: "How long to wait for the trace to complete, up to `60s`. The default is `10s`."}
      responses: {"200": {description: The timeline., json: Trace}}
      errors: [404, 502]

  /counter/{bucket}/{key}:
    parameters: *key
    get:
      operationId: getCounter
      tags: [types]
      summary: Read a counter
      role: read
      parameters: *common
      responses: {"200": {description: The counter. A missing counter reads as 0., headers: [X-Starling-Expires], json: Counter}}
      errors: [409, 413, 504]
    post: &update
      operationId: updateCounter
      tags: [types]
      summary: Increment or set a counter
      role: write
      parameters:
        - *common
        - sloppy
        - *writeID
        - name: ttl
          description: >-
            Atomically with the change, makes the whole key expire after this time, from 1 second to 10 years. A bare number means
            seconds. Without it, the key keeps its expiry.
          schema: Duration
          example: 30m
      requestBody: {required: true, json: CounterUpdate}
      responses: {"200": {description: The new value., headers: &acked [X-Starling-Acked, X-Starling-Write-Id], json: Counter}}
      errors: [409, 411, 413, 504, 507]
    delete: &clear
      operationId: deleteCounter
      tags: [types]
      summary: Delete a counter
      description: The delete is atomic only in a linearizable bucket. Repeat it if it fails. Its default `timeout` is 60 seconds.
      role: write
      parameters: [*common, sloppy, *writeID]
      responses: {"200": {description: The data is deleted., headers: [X-Starling-Write-Id, X-Starling-Expires], json: Removal}}
      errors: [409, 413, 504, 507]

  /set/{bucket}/{key}:
    parameters: *key
    get: &query
      operationId: getSet
      tags: [types]
      summary: Read members of a set
      description: A missing collection reads as empty. Requested items that do not exist are omitted.
      role: read
      parameters: [*common, after, limit, count, item]
      responses: {"200": {description: A page of members or their number., headers: [X-Starling-Expires], json: SetPage}}
      errors: [409, 413, 504]
    post:
      <<: *update
      operationId: updateSet
      summary: Add and remove members of a set atomically
      requestBody: {required: true, json: SetUpdate}
      responses: &mutated {"200": {description: All changes are applied., headers: *acked, json: UpdateResult}}
    delete: {<<: *clear, operationId: deleteSet, summary: Delete a set}

  /hash/{bucket}/{key}:
    parameters: *key
    get:
      <<: *query
      operationId: getHash
      summary: Read fields of a hash
      parameters:
        - [*common, after, limit, count]
        - name: field
          description: Returns only these fields. Cannot be combined with paging or `count`.
          schema: &names {type: array, items: {type: string, minLength: 1}}
      responses: {"200": {description: A page of fields or their number., headers: [X-Starling-Expires], json: HashPage}}
    post:
      <<: *update
      operationId: updateHash
      summary: Set, increment and remove fields of a hash atomically
      requestBody: {required: true, json: HashUpdate}
      responses: *mutated
    delete: {<<: *clear, operationId: deleteHash, summary: Delete a hash}

  /zset/{bucket}/{key}:
    parameters: *key
    get:
      <<: *query
      operationId: getSortedSet
      summary: Read members of a sorted set
      parameters:
        - [*common, after, limit, count, item]
        - {name: by, schema: {type: string, enum: [name, score]}, description: The sort key. The default is `name`.}
        - {name: order, schema: {type: string, enum: [asc, desc]}, description: The direction. Requires `by=score`.}
        - {name: from, schema: &number {type: number}, description: The lowest score to return. Requires `by=score`.}
        - {name: to, schema: *number, description: The highest score to return. Requires `by=score`.}
      responses: {"200": {description: A page of members or their number., headers: [X-Starling-Expires], json: SortedSetPage}}
    post:
      <<: *update
      operationId: updateSortedSet
      summary: Set and increment scores, and remove members atomically
      requestBody: {required: true, json: SortedSetUpdate}
      responses: *mutated
    delete: {<<: *clear, operationId: deleteSortedSet, summary: Delete a sorted set}

  /expire/{bucket}/{key}:
    parameters: *key
    get:
      operationId: getExpiry
      tags: [types]
      summary: Read the expiry time of a key
      role: read
      parameters: *common
      responses: {"200": {description: The expiry time., json: Expiry}}
      errors: [404, 413, 504]
    post:
      <<: *update
      operationId: setExpiry
      summary: Set the TTL of a key's value and collections
      parameters: [*common, sloppy, *writeID]
      requestBody: {required: true, json: ExpiryUpdate}
      responses: {"200": {description: The new expiry time., headers: [X-Starling-Write-Id], json: Expiry}}
      errors: [404, 409, 411, 413, 504, 507]

  /buckets:
    get:
      operationId: listBuckets
      tags: [buckets]
      summary: List the buckets that have properties and that the client may read
      role: any
      parameters:
        - {name: usage, schema: *bool, description: "Also lists the buckets that only hold keys, and estimates the size of each bucket."}
      responses: {"200": {description: The buckets., json: BucketList}}
      errors: [504]

  /buckets/{bucket}:
    parameters: [bucket]
    get:
      operationId: getBucket
      tags: [buckets]
      summary: Read the properties of a bucket
      role: read
      responses: &bucket {"200": {description: The bucket's properties., json: Bucket}}
      errors: [404]
    put:
      operationId: putBucket
      tags: [buckets]
      summary: Create a bucket or replace its properties
      description: Omitted properties are reset to their defaults, except `policy` and `home`, which keep their values.
      role: admin
      requestBody: {json: BucketProperties}
      responses: *bucket
      errors: [404, 409, 413, 504]
    delete:
      operationId: deleteBucket
      tags: [buckets]
      summary: Delete the properties of a bucket
      role: admin
      parameters: [{name: keep_keys, schema: *bool, description: Allows the delete although the bucket has keys. The keys stay.}]
      responses: {"200": {description: The properties are deleted., json: BucketDeletion}}
      errors: [404, 409, 504]

  /buckets/{bucket}/indexes:
    parameters: [bucket]
    get:
      operationId: listIndexes
      tags: [buckets]
      summary: List the secondary indexes of a bucket, with the progress of their builds
      role: read
      responses: {"200": {description: The indexes., json: IndexList}}

  /buckets/{bucket}/indexes/{name}:
    parameters: [bucket, {name: name, in: path, required: true, schema: *string, description: The name of the index.}]
    put:
      operationId: createIndex
      tags: [buckets]
      summary: Create a secondary index
      description: >-
        The nodes build it in the background. The same definition again succeeds, and another one gets 409. A unique index is reported
        as created only once it is known to have no duplicates. Until then the request gets 503, and must be repeated. Duplicates get 409
        with the code `taken`, and the index is dropped.
      role: admin
      requestBody: {json: IndexDefinition}
      responses: {"200": {description: The index exists., json: IndexChange}}
      errors: [409, 413, 504]
    delete:
      operationId: dropIndex
      tags: [buckets]
      summary: Remove a secondary index
      role: admin
      responses: {"200": {description: The index is removed., json: IndexChange}}
      errors: [404, 504]

  /export/{bucket}:
    parameters: [bucket]
    get:
      operationId: exportBucket
      tags: [buckets]
      summary: Export one page of a bucket
      role: read
      parameters:
        - after
        - *quorumOnly
        - {name: key, schema: {type: string, minLength: 1, maxLength: 2048}, description: Exports only this key. Requires `type`.}
        - name: type
          description: Exports only lines of this type, one in each page. Requires `key`.
          schema: {type: string, enum: [value, set, hash, zset, list, stream, group]}
      responses: {"200": {description: A page of lines., json: ExportPage}}
      errors: [409, 413, 504]

  /import/{bucket}:
    parameters: [bucket]
    post:
      operationId: importBucket
      tags: [buckets]
      summary: Import up to 500 lines of an export
      description: Replaces the keys that the lines name. Send all parts of a key in one request, in order. A failed request can be repeated.
      role: write
      parameters:
        - {name: line, schema: &positive {type: integer, minimum: 1}, description: The number of the first line in error messages.}
        - &nonAtomic
          name: non_atomic
          schema: *bool
          description: Also writes the keys that need several steps, between which clients see a part of them.
      requestBody: {description: One ExportLine in JSON on each line., content: {application/octet-stream: *bytes}}
      responses: {"200": {description: All lines are imported., json: ImportResult}}
      errors: [409, 413, 504, 507]

  /copy/{bucket}:
    x-admin-port: true
    parameters: [bucket]
    post:
      operationId: copyKeys
      tags: [buckets]
      summary: Copy one page of keys into this bucket
      role: write
      parameters:
        - {name: from, required: true, schema: BucketName, description: The source bucket. The client must be allowed to read it.}
        - after
        - *quorumOnly
        - {name: missing, schema: *bool, description: "Copies only the keys that the target lacks, and that were not deleted there."}
        - {name: maybe_deleted, schema: *bool, description: Makes `missing` also copy keys whose deletion the target may have forgotten.}
        - *nonAtomic
        - {name: delete, schema: *bool, description: Also deletes the keys that only the target has. Cannot be combined with `missing`.}
      responses: {"200": {description: The result for this page., json: CopyResult}}
      errors: [404, 413, 504]

  /drop/{bucket}:
    x-admin-port: true
    parameters: [bucket]
    post:
      operationId: dropKeys
      tags: [buckets]
      summary: Delete one page of keys
      description: Needs either a `prefix` that is not empty, or `all=true`.
      role: write
      parameters: [prefix, after, dry_run, *quorumOnly, {name: all, schema: *bool, description: Selects every key of the bucket.}]
      responses: {"200": {description: The result for this page., json: DropResult}}
      errors: [413, 504]

  /links:
    get:
      operationId: listLinks
      tags: [buckets]
      summary: Read the status of the links to other clusters
      role: metrics
      parameters: [{name: peers, schema: *bool, description: Also asks each peer how far it has sent its changes.}]
      responses: {"200": {description: The links., json: LinkList}}

  /links/{bucket}:
    parameters: [bucket]
    put:
      operationId: addLink
      tags: [buckets]
      summary: Join a bucket of another cluster, or update the link
      role: admin
      security: [{token: [admin]}]
      requestBody: {required: true, json: AddLinkRequest}
      responses:
        "200":
          description: Lines of progress. The link was added only if the last line has `done`.
          content: {application/x-ndjson: {schema: *string, x-line-schema: AddLinkProgress}}
      errors: [413]

  /link-remove/{bucket}:
    parameters: [bucket]
    post:
      operationId: removeLink
      tags: [buckets]
      summary: Remove a link
      role: admin
      parameters:
        - {name: peer, schema: *string, description: "The peer's name or the link's ID, if the bucket has several links."}
        - {name: local, schema: *bool, description: Neither contacts the peer nor waits for unsent writes.}
        - {name: force, schema: *bool, description: Does not wait for unsent writes.}
      responses: {"200": {description: The link is removed., json: LinkChange}}
      errors: [404, 409, 413]

  /link-resync/{bucket}:
    parameters: [bucket]
    post:
      operationId: resyncLinks
      tags: [buckets]
      summary: Compare a bucket with its peers again
      role: admin
      responses: {"200": {description: The comparison has started., json: LinkChange}}
      errors: [404, 409, 413]

  /link-setup/{bucket}:
    parameters: [bucket]
    post:
      operationId: performLinkStep
      tags: [buckets]
      summary: Perform a step for a cluster that is adding a link
      role: admin
      security: [{token: [admin]}]
      requestBody: {required: true, description: An internal message., json: {type: object}}
      responses: {"200": {description: An internal message., json: {type: object}}}
      errors: [409, 413]

  /link/{bucket}/{method}:
    parameters:
      - bucket
      - {name: method, in: path, schema: {type: string, enum: [heartbeat, offer, merge]}, example: offer, description: The kind of message.}
    post:
      operationId: sendLinkMessage
      tags: [buckets]
      summary: Receive a peer's heartbeat, digests or records
      role: link
      security: [{token: [link]}]
      requestBody: {required: true, description: An internal message., content: {application/octet-stream: *bytes}}
      responses: {"200": {description: An internal message., content: {application/octet-stream: *bytes}}}
      errors: [413]

  /link-notice/{bucket}:
    parameters: [bucket]
    post:
      operationId: sendLinkNotice
      tags: [buckets]
      summary: Receive a peer's probe, status request, resync or removal
      role: link
      security: [{token: [link]}]
      requestBody: {required: true, description: An internal message., json: {type: object}}
      responses: {"200": {description: An internal message., json: {type: object}}}
      errors: [409, 413]

  /access:
    put:
      operationId: setAccess
      tags: [access]
      summary: Turn authentication on or off
      role: admin
      security: &alwaysToken [{token: [admin]}]
      requestBody: {required: true, json: AccessUpdate}
      responses: {"200": {description: The new setting., json: AccessState}}
      errors: [409, 413, 504]

  /tokens:
    get:
      operationId: listTokens
      tags: [access]
      summary: List the valid access tokens
      role: admin
      security: *alwaysToken
      responses: {"200": {description: The tokens without their secret text., json: TokenList}}
    post:
      operationId: createToken
      tags: [access]
      summary: Create an access token
      role: admin
      security: *alwaysToken
      requestBody: {required: true, json: TokenRequest}
      responses: {"200": {description: The token. Its secret text cannot be retrieved later., json: CreatedToken}}
      errors: [409, 413, 504]

  /tokens/derive:
    post:
      operationId: deriveToken
      tags: [access]
      summary: Derive a short-lived token for one key prefix
      description: The caller's token must have the requested role for the bucket. Revoking it revokes the derived token too.
      role: read
      security: *alwaysToken
      requestBody: {required: true, json: DeriveRequest}
      responses: {"200": {description: "A token that works only on `/kv/`, `/batch` and `/watch/`.", json: DerivedToken}}
      errors: [409, 413]

  /tokens/{name}:
    parameters:
      - {name: name, in: path, schema: {type: string, pattern: "^st_[0-9a-fA-F]{8}$"}, description: The token's first 11 characters.}
    delete:
      operationId: revokeToken
      tags: [access]
      summary: Revoke an access token
      role: admin
      security: *alwaysToken
      responses: {"200": {description: The token is revoked., json: Revocation}}
      errors: [404, 409, 504]

  /secrets:
    x-admin-port: true
    get:
      operationId: getSecrets
      tags: [access]
      summary: List the fingerprints of the cluster secrets that this node knows
      role: admin
      responses: {"200": {description: The fingerprints., json: Secrets}}

  /cluster:
    get:
      operationId: getCluster
      tags: [cluster]
      summary: Discover the nodes
      description: A client can fail over to the `client_addr` of any node whose `member` and `alive` are true.
      role: any
      parameters: [{name: Prefer, in: header, schema: *string, example: return=minimal, description: "`return=minimal` omits the layout."}]
      responses: {"200": {description: This node's view of the cluster., json: Cluster}}

  /nodes:
    x-admin-port: true
    get:
      operationId: getNodes
      tags: [cluster]
      summary: Gather the state of all nodes
      role: any
      parameters: [self]
      responses:
        "200": {description: "All nodes, or a single NodeState with `self=true`.", json: {anyOf: [Nodes, NodeState]}}

  /change:
    x-admin-port: true
    get: &change
      operationId: planChange
      tags: [cluster]
      summary: Plan a topology change without starting it
      role: admin
      parameters:
        - {name: order, required: true, schema: ChangeKind, description: The kind of change.}
        - {name: nodes, schema: *string, example: "n4,n5", description: The names of the nodes. Separate them with commas.}
        - {name: weight, schema: {type: integer, minimum: 0}, description: The new weight for `order=set`.}
        - {name: zone, schema: *string, description: The new zone for `order=set`.}
        - {name: minority, schema: *bool, description: Allows the change even if no majority of the members responds or most replicas of a partition are given up.}
        - {name: basis, schema: *string, description: The `basis` of the plan that you reviewed. A POST fails if the plan has changed.}
      responses: {"200": {description: The plan., json: ChangePlan}}
      errors: [409, 504]
    post: {<<: *change, operationId: applyChange, summary: Start a topology change}

  /node/{node}/{path}:
    x-admin-port: true
    parameters:
      - node
      - name: path
        in: path
        description: The path at that node, without the leading slash. It is not percent-decoded, so do not encode its slashes.
        schema: *string
        example: repairs
    get: &forward
      operationId: forwardGet
      tags: [cluster]
      summary: Forward a request to another node
      description: The query and the access token are forwarded too, and the target node checks the role.
      role: any
      responses: {default: {description: "The status, content type and body of the other node's response.", content: *anyBytes}}
      errors: [502]
    post: {<<: *forward, operationId: forwardPost}
    put: {<<: *forward, operationId: forwardPut, requestBody: {content: {application/octet-stream: *bytes}}}

  /livez:
    get:
      operationId: checkLive
      tags: [monitoring]
      summary: Check that the process responds
      role: none
      responses: {"200": {description: The process is running., content: &plain {text/plain: *text}}}

  /readyz:
    get:
      operationId: checkReady
      tags: [monitoring]
      summary: Check that the node should receive requests
      description: If authentication is on, only a client with a token sees the individual checks.
      role: none
      security: &optionalToken [{token: []}, {}]
      parameters:
        - {name: verbose, allowEmptyValue: true, schema: *bool, description: Also lists the checks that pass.}
        - {name: synced, allowEmptyValue: true, schema: *bool, description: Also requires the node to have fetched its share of the data.}
        - {name: Prefer, in: header, schema: *string, example: allow-full, description: "`allow-full` lets a full node pass."}
      responses:
        "200": {description: The node is ready., content: *plain}
        "503": {description: The node is not ready., content: {text/plain: *text, application/json: {schema: Error}}}

  /ok-to-stop:
    get:
      operationId: checkStop
      tags: [monitoring]
      summary: Check that this node can be stopped safely
      description: If authentication is on, only a client with a token sees the reasons.
      role: none
      security: *optionalToken
      responses:
        "200": {description: The node may be stopped., json: StopVerdict}
        "503": {description: The node should keep running., json: {anyOf: [StopVerdict, Error]}}

  /metrics:
    x-admin-port: true
    get:
      operationId: getMetrics
      tags: [monitoring]
      summary: Read this node's Prometheus metrics
      role: metrics
      responses: {"200": {description: The metrics., content: {text/plain: *text, application/vnd.google.protobuf: {}}}}

  /history:
    x-admin-port: true
    get:
      operationId: getHistory
      tags: [monitoring]
      summary: Read the request and repair activity of the last hour
      role: metrics
      parameters: [self, {name: after, schema: {type: integer, format: int64}, description: Returns only samples after this Unix time.}]
      responses:
        "200": {description: "The history of each node, or a single History with `self=true`.", json: {anyOf: [ClusterHistory, History]}}

  /slowlog:
    x-admin-port: true
    get:
      operationId: getSlowLog
      tags: [monitoring]
      summary: List recent slow requests
      description: The response omits the buckets that the client may not read.
      role: any
      parameters: &top
        - self
        - {name: limit, schema: &pageSize {type: integer, minimum: 1, maximum: 1000}, description: The most entries. The default is 20.}
      responses: {"200": {description: The slow requests., json: SlowLog}}

  /slowlog/reset:
    x-admin-port: true
    post:
      operationId: resetSlowLog
      tags: [monitoring]
      summary: Empty this node's slow log
      role: admin
      responses: &threshold {"200": {description: The current threshold., json: SlowLogThreshold}}

  /slowlog/threshold:
    x-admin-port: true
    put:
      operationId: setSlowLogThreshold
      tags: [monitoring]
      summary: Change the threshold of this node's slow log until it restarts
      role: admin
      requestBody: {required: true, json: ThresholdUpdate}
      responses: *threshold
      errors: [413]

  /hotkeys:
    x-admin-port: true
    get:
      operationId: getHotKeys
      tags: [monitoring]
      summary: Estimate which keys receive the most requests
      description: The response omits the buckets that the client may not read.
      role: any
      parameters: *top
      responses: {"200": {description: The busiest keys., json: HotKeys}}

  /repair-log:
    x-admin-port: true
    get:
      operationId: getRepairLog
      tags: [monitoring]
      summary: List recent hint deliveries, read repairs and anti-entropy exchanges
      description: The response omits the read repairs in buckets that the client may not read.
      role: any
      parameters:
        - self
        - {name: limit, schema: *pageSize, description: The most entries in each list. The default is 20.}
        - {name: kind, schema: {type: string, enum: [hints, read-repair, anti-entropy]}, description: Returns only entries of this kind.}
      responses: {"200": {description: The recent repairs., json: RepairLog}}

  /log-level:
    x-admin-port: true
    get:
      operationId: getLogLevel
      tags: [monitoring]
      summary: Read this node's log level
      role: any
      responses: &level {"200": {description: The log level., json: LogLevel}}
      errors: [409]
    put:
      operationId: setLogLevel
      tags: [monitoring]
      summary: Change this node's log level until it restarts
      role: admin
      requestBody: {required: true, json: LogLevelUpdate}
      responses: *level
      errors: [409, 413]

  /siblings:
    x-admin-port: true
    get:
      operationId: listSiblingKeys
      tags: [monitoring]
      summary: List up to 1000 keys that recently gained siblings
      description: The response omits the buckets that the client may not read.
      role: any
      parameters: [self]
      responses: {"200": {description: The keys., json: SiblingKeys}}

  /whatif:
    x-admin-port: true
    get: &whatif
      operationId: estimateQuorums
      tags: [monitoring]
      summary: Estimate the staleness and latency of other quorum sizes
      role: metrics
      parameters: [self, period]
      responses: {"200": {description: The estimates., json: WhatIf}}

  /whatif/{bucket}:
    x-admin-port: true
    parameters: [bucket]
    get: {<<: *whatif, operationId: estimateBucketQuorums, summary: Estimate the effect of other quorum sizes in one bucket, role: read}

  /samples:
    x-admin-port: true
    get:
      operationId: getSamples
      tags: [monitoring]
      summary: Read this node's request samples
      description: The node that serves `/whatif` collects these from all nodes.
      role: admin
      parameters: [self, period]
      responses: {"200": {description: The samples by bucket name., json: Samples}}

  /usage:
    x-admin-port: true
    get:
      operationId: getNodeUsage
      tags: [monitoring]
      summary: Measure this node's share of the buckets
      description: The node that serves `/buckets?usage=true` collects these from all nodes.
      role: admin
      parameters:
        - {name: nodes, schema: *string, description: The IDs of the nodes that share the work. Separate them with commas.}
        - {name: quotas, schema: {type: boolean}, description: Measure only the buckets that have a quota.}
      responses: {"200": {description: This node's share., json: NodeUsage}}
      errors: [504]

  /debug/pprof/{profile}:
    x-admin-port: true
    parameters: [{name: profile, in: path, schema: *string, example: heap, description: The name of the profile.}]
    get:
      operationId: getProfile
      tags: [monitoring]
      summary: Read a profile of the Go runtime
      role: admin
      parameters:
        - {name: seconds, schema: *positive, description: The duration of the measurement.}
        - {name: debug, schema: {type: integer}, description: A value above 0 selects a text format.}
      responses:
        "200": {description: The profile., content: *anyBytes}
        "400": &profileError {description: The profile cannot be taken., content: {text/plain: *text, application/json: {schema: Error}}}
        "500": *profileError
      errors: [404]

  /explain/{bucket}/{key}:
    x-admin-port: true
    parameters: *key
    get:
      operationId: explainKey
      tags: [repair]
      summary: Compare the replicas of a key
      role: read
      parameters: [n]
      responses: {"200": {description: The key's state at each node., json: Explanation}}
      errors: [413, 504]

  /replica/{bucket}/{key}:
    x-admin-port: true
    parameters: *key
    get:
      operationId: getReplica
      tags: [repair]
      summary: Read this node's records of a key
      role: admin
      parameters:
        - {name: values, schema: *bool, description: Also reads the large values that are stored outside their records.}
        - &itemOfKey
          - {name: item_kind, schema: *string, example: set, description: The kind of collection. Requires `item`.}
          - {name: item, schema: *string, description: Selects this item of the key's collection. Requires `item_kind`.}
      responses: {"200": {description: The records., json: Replica}}
      errors: [413, 504]

  /replica:
    x-admin-port: true
    get:
      operationId: dumpPartitions
      tags: [repair]
      summary: Stream this node's records of some partitions
      role: admin
      parameters:
        - name: partition
          required: true
          description: A partition number or an inclusive range.
          schema: {type: string, pattern: "^[0-9]+(-[0-9]+)?$"}
          example: 0-63
        - {name: hints, schema: *bool, description: Streams the hints that the node holds for other nodes instead.}
        - {name: brief, schema: *bool, description: Sends only enough to compare records.}
      responses:
        "200":
          description: One Record on each line, or one RecordDigest with `brief=true`.
          content: {application/x-ndjson: {schema: *string, x-line-schema: {anyOf: [Record, RecordDigest]}}}

  /repairs:
    x-admin-port: true
    get:
      operationId: getRepairs
      tags: [repair]
      summary: Read the state of this node's repair mechanisms
      role: any
      responses: &repairs {"200": {description: This node's repair state., json: RepairState}}

  /standby:
    get:
      operationId: getStandby
      tags: [cluster]
      summary: Read the status of a standby
      description: Only the nodes of a standby serve this route, also after their promotion.
      role: metrics
      responses: {"200": {description: The state and restore point of each node., json: StandbyStatus}}
      errors: [404]

  /standby/promote:
    post:
      operationId: promoteStandby
      tags: [cluster]
      summary: Promote a standby to a cluster
      description: Only the nodes of a standby serve this route. A repeated request returns the same restore point.
      role: admin
      security: [{token: [admin]}]
      parameters: [{name: force, schema: *bool, description: Accepts a restore point that may lack writes.}]
      responses: {"200": {description: The nodes have agreed on this point. Each then restarts by itself., json: StandbyPoint}}
      errors: [404, 409, 504]

  /repair:
    x-admin-port: true
    post:
      operationId: startRepair
      tags: [repair]
      summary: Start anti-entropy on this node
      role: admin
      parameters:
        - {name: bucket, schema: BucketName, description: Repairs only this bucket.}
        - {name: partition, schema: {type: integer, minimum: 0}, description: Repairs only this partition.}
        - {name: node, schema: *string, description: Compares only with the node of this name.}
      responses: {"202": {description: The repair has started. Poll `/repairs` for its progress., json: RepairState}}

  /compact:
    x-admin-port: true
    get: &compaction
      operationId: getCompaction
      tags: [repair]
      summary: Read the state of this node's latest full compaction
      role: admin
      responses: {"200": {description: The state of the compaction., json: Compaction}}
    post:
      <<: *compaction
      operationId: startCompaction
      summary: Start a full compaction unless one is running
      parameters:
        - {name: force, schema: {type: boolean}, description: "Erases all deleted and overwritten data, however little that is."}

  /acknowledge-loss:
    x-admin-port: true
    post:
      operationId: acknowledgeLoss
      tags: [repair]
      summary: Clear this node's alarm about partitions that all replicas have lost
      role: admin
      responses: *repairs

  /confirm-start:
    x-admin-port: true
    post:
      operationId: confirmStart
      tags: [repair]
      summary: Let this node serve although too few members can confirm that its disk was not rolled back
      role: admin
      responses: *repairs

  /quarantine:
    x-admin-port: true
    get:
      operationId: listQuarantine
      tags: [repair]
      summary: List one page of the records that this node set aside after a disk rollback
      role: admin
      parameters: [after, {name: limit, schema: *pageSize, description: The most records in the page. The default is 100.}]
      responses: {"200": {description: A page of records., json: QuarantinePage}}
      errors: [504]

  /quarantine/restore/{bucket}/{key}:
    x-admin-port: true
    parameters: *key
    post: &resolve
      operationId: restoreQuarantined
      tags: [repair]
      summary: Write the values of a quarantined record to the cluster again
      role: admin
      parameters:
        - {name: hash, required: true, schema: {type: string, pattern: "^[0-9a-f]{16}$"}, description: The record's hash in `/quarantine`.}
        - *itemOfKey
      responses: {"200": {description: The result for each sibling., json: QuarantineResult}}
      errors: [404, 409, 412, 413, 504, 507]

  /quarantine/discard/{bucket}/{key}:
    x-admin-port: true
    parameters: *key
    post: {<<: *resolve, operationId: discardQuarantined, summary: Delete a quarantined record}

  /backup/look:
    x-admin-port: true
    get:
      operationId: getBackupTrees
      tags: [backup]
      summary: Bring partitions up to date and read their Merkle trees
      role: admin
      parameters:
        - partitions
        - {name: snapshot, schema: *bool, description: Also pins the current records in a snapshot.}
        - {name: redirect, schema: *bool, description: Lets the node name a home in a preferred zone to take the snapshot instead.}
        - lease
      responses: {"200": {description: The trees., json: BackupTrees}}
      errors: [504]

  /backup/records:
    x-admin-port: true
    get:
      operationId: getBackupRecords
      tags: [backup]
      summary: Stream the records of partitions
      role: admin
      parameters: [partitions, {name: after, schema: {type: string}, description: Continues behind this encoded key of the first leaf.}]
      responses: {"200": {description: The records in the format of a backup's pack files., content: {application/octet-stream: *bytes}}}
    put:
      operationId: restoreRecords
      tags: [backup]
      summary: Restore records from a backup
      description: Suspends the garbage collection of tombstones until a request reports the end of the restore.
      role: admin
      parameters: [dry_run, {name: into, schema: BucketName, description: Writes the data to this bucket instead of its own.}]
      requestBody:
        description: A RestoreHeader in JSON on the first line, followed by records in the format of a backup's pack files.
        required: true
        content: {application/octet-stream: *bytes}
      responses: {"200": {description: The results., json: RestoreResult}}
      errors: [413]

  /backup/changes:
    x-admin-port: true
    put:
      operationId: readBackupChanges
      tags: [backup]
      summary: Read one page of the records in which snapshots differ from earlier ones
      role: admin
      requestBody:
        description: The snapshots and the differences of their Merkle leaves, as `starling backup follow` encodes them.
        required: true
        content: {application/octet-stream: *bytes}
      responses:
        "200":
          description: The request for the next page, the leaves that must be read whole, and the changed records.
          content: {application/octet-stream: *bytes}
      errors: [413, 504]

  /backup/release:
    x-admin-port: true
    post:
      operationId: releaseSnapshots
      tags: [backup]
      summary: Release snapshots
      role: admin
      parameters: [partitions, lease]
      responses: {"200": {description: The snapshots are released or have their new lease., json: {type: object, maxProperties: 0}}}

  /backup/made:
    x-admin-port: true
    put:
      operationId: recordBackup
      tags: [backup]
      summary: Report a completed backup to this node
      role: admin
      requestBody: {required: true, json: BackupReport}
      responses: {"200": {description: The report is stored., json: BackupInfo}}
      errors: [413]

  /backup/access:
    x-admin-port: true
    get:
      operationId: getAccessBackup
      tags: [backup]
      summary: Read the hashes and grants of the access tokens
      role: admin
      security: *alwaysToken
      responses: {"200": {description: The table of this node., json: AccessBackup}}
    put:
      operationId: restoreAccess
      tags: [backup]
      summary: Restore access tokens from a backup
      description: Revoked tokens stay revoked, and authentication stays on or off.
      role: admin
      security: *alwaysToken
      requestBody: {required: true, json: AccessBackup}
      responses: {"200": {description: The nodes that have the tokens., json: Propagation}}
      errors: [409, 413, 504]

  /backup/rewind:
    x-admin-port: true
    put:
      operationId: rewindKeys
      tags: [backup]
      summary: Replace the contents of keys for a rewind
      role: admin
      parameters:
        - {name: writers_stopped, schema: {type: boolean}, description: Also applies the steps that cannot be atomic.}
        - {name: start_journal, schema: {type: integer}, description: Makes the homes list the keys that clients write. Steps name this ID.}
        - {name: stop_journal, schema: {type: integer}, description: Frees this node's part of the journal with this ID.}
        - {name: bucket, schema: {type: string}, description: The bucket of a new journal.}
        - {name: prefix, schema: {type: string}, description: Limits a new journal to the keys with this prefix.}
      requestBody:
        description: Up to 256 steps in an internal encoding. Each changes keys of one group.
        content: {application/octet-stream: *bytes}
      responses: {"200": {description: The results., json: RewindResult}}
      errors: [413]

  /openapi.json:
    get:
      operationId: getOpenAPI
      tags: [tools]
      summary: Read this description
      role: none
      responses: {"200": {description: The OpenAPI description., json: {type: object}}}

  /:
    x-admin-port: true
    get: &console
      operationId: getConsole
      tags: [tools]
      summary: Open the web console
      role: none
      responses:
        "200": {description: The file., content: {text/html: *text, text/css: *text, text/javascript: *text, image/svg+xml: {}}}
        "304": {description: The file matches `If-None-Match`.}

  /console/{file}:
    x-admin-port: true
    parameters: [{name: file, in: path, schema: *string, example: app.js, description: The name of the file.}]
    get: {<<: *console, operationId: getConsoleFile, summary: Read a file of the web console, errors: [404]}

  /dev:
    x-admin-port: true
    get: &dev
      operationId: getDevNodes
      tags: [tools]
      summary: List the processes of a development cluster
      description: The status is 404 unless `starling dev` started the node.
      role: admin
      responses: {"200": {description: The processes., json: {type: array, items: DevNode}}}
      errors: [404, 409, 504]

  /dev/{operation}/{node}:
    x-admin-port: true
    parameters:
      - name: operation
        in: path
        schema: {type: string, enum: [kill, pause, resume, restart, wipe, partition]}
        description: What to do to the node. `partition` also accepts several names, separated by commas.
      - node
    post: {<<: *dev, operationId: controlDevNode, summary: "Stop, start, wipe or cut off a node of a development cluster"}

  /dev/slow/{node}:
    x-admin-port: true
    parameters: [node]
    post:
      <<: *dev
      operationId: slowDevNode
      summary: Delay the connections of a node of a development cluster
      parameters: [{name: delay, required: true, schema: *string, example: 200ms, description: "A duration, or `0` to end the delay."}]

  /dev/heal:
    x-admin-port: true
    post: {<<: *dev, operationId: healDevNetwork, summary: End all network partitions and delays in a development cluster}

components:
  securitySchemes:
    token:
      type: http
      scheme: bearer
      description: >-
        An access token. Most operations need one only if authentication is on, and then accept it from another machine
        only over HTTPS. The role `write` includes `read`, and `admin` includes all roles. If the path names a bucket, the
        token needs the role only for that bucket.

  parameters:
    bucket: {name: bucket, in: path, schema: BucketName, example: carts, description: The name of the bucket.}
    key: {name: key, in: path, schema: {type: string, minLength: 1, maxLength: 2048}, example: ann, description: Any 1 to 2048 bytes.}
    node: {name: node, in: path, schema: *string, example: n2, description: The name of the node.}
    n:
      name: n
      description: The replication factor. The default comes from the bucket or the cluster.
      schema: {type: integer, minimum: 1, maximum: 16}
    r: {name: r, schema: Quorum, description: How many replicas must respond to a read.}
    w: {name: w, schema: Quorum, description: How many replicas must acknowledge a write.}
    sloppy: {name: sloppy, schema: *bool, description: Lets other nodes take the place of unreachable replicas.}
    timeout: {name: timeout, schema: Duration, example: 5s, description: From `1ms` to `60s`. A bare number means milliseconds.}
    lease:
      name: lease
      schema: Duration
      example: 30s
      description: Releases the snapshots when they have been unused for this long, which may be up to `60s`.
    sync: {name: sync, schema: *bool, description: Whether a replica syncs a write to disk before it acknowledges it.}
    hedge:
      name: hedge
      description: >-
        When a read contacts more than `r` replicas. `auto` does if one is slow, `off` only after an error, and `all` always. Unless it is
        `off`, a write avoids a slow coordinator.
      schema: {type: string, enum: [auto, "off", all]}
    trace: {name: trace, schema: *bool, description: Records a timeline of the request. A derived token cannot request one.}
    overwrite: {name: overwrite, schema: *bool, description: Replaces or removes all values without a context.}
    prefix: {name: prefix, schema: *string, description: Selects only the keys with this prefix.}
    after: {name: after, schema: *string, description: The `next` of the previous page. Decode it first if it is a `base64` object.}
    limit: {name: limit, schema: *pageSize, description: The most entries in the page. The default is 1000.}
    count: {name: count, schema: *bool, description: Returns the number of items. Cannot be combined with parameters that select items.}
    item: {name: item, schema: *names, description: Returns only these members. Cannot be combined with paging or `count`.}
    dry_run: {name: dry_run, schema: *bool, description: Reports the result without changing anything.}
    self: {name: self, schema: *bool, description: Reports only on the responding node.}
    period: {name: period, schema: Period, description: The period of the samples. The default is `hour`.}
    partitions:
      name: partition
      required: true
      description: >-
        Partition numbers, separated by commas. Each may be followed by `:` and a hexadecimal bitmap of tree leaves, and by
        `@` and a snapshot ID.
      schema: {type: string, pattern: "^[0-9]+(:[0-9a-f]+)?(@[0-9]+)?(,[0-9]+(:[0-9a-f]+)?(@[0-9]+)?)*$"}
      example: 3,17
    X-Starling-Context:
      name: X-Starling-Context
      in: header
      description: >-
        The causal context of your latest response for this key. A write replaces the values that it covers, and a read
        returns those values or newer ones.
      schema: *string
    X-Starling-Write-Id:
      name: X-Starling-Write-Id
      in: header
      description: A new UUIDv7. Attempts with the same ID count as one write for up to 2 minutes.
      schema: &uuid {type: string, pattern: "^[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-7[0-9a-fA-F]{3}-[89abAB][0-9a-fA-F]{3}-[0-9a-fA-F]{12}$"}
    X-Starling-Session:
      name: X-Starling-Session
      in: header
      description: A session's token, or `new`. Reads in a session never go back in time, with any `r`. Writes need a majority.
      schema: *string
      example: new
    X-Starling-Attempt: {name: X-Starling-Attempt, in: header, schema: *positive, description: The number of this attempt.}
    If-Match:
      name: If-Match
      in: header
      description: >-
        Proceeds only if the key has one of these ETags, or any value for `*`. Outside a linearizable bucket, a write with an
        ETag also needs a context, and concurrent writes can all succeed.
      schema: &etags {type: string, pattern: '^(\*|(W/)?"[!#-~]*"(, ?(W/)?"[!#-~]*")*)$'}
    If-None-Match:
      name: If-None-Match
      in: header
      description: Proceeds only if the key has none of these ETags, or no value for `*`. A PUT with `*` implies `exclusive=true`.
      schema: *etags

  headers:
    X-Starling-Context: {schema: *string, description: The causal context to send with your next request for this key.}
    X-Starling-Session: {schema: *string, description: The session's token. Keep the one that is largest as a string.}
    ETag:
      description: >-
        Identifies the key's set of values. Send it back with its quotes. It is absent after a delete and after a write that
        leaves siblings, and may be absent after a retry.
      schema: {type: string, pattern: '^"[0-9a-f]{16}(-parts)?"$'}
    X-Starling-Siblings:
      description: The number of values. After a write, it is present only if values remain that the write did not replace.
      schema: *positive
    X-Starling-Holds: {schema: *string, example: "set, hash", description: The types of the collections that a delete has left.}
    X-Starling-Advice: {schema: *string, description: "How to resolve siblings, or remove remaining collections. The text may change."}
    X-Starling-Checksum: {schema: {type: string, pattern: "^xxh64:[0-9a-f]{16}$"}, description: The xxHash of the value.}
    X-Starling-Expires: {schema: &time {type: string, format: date-time}, description: The expiry time. Absent or empty without a TTL.}
    X-Starling-Acked: {schema: *string, example: "n1, n3", description: The replicas that had stored the write.}
    X-Starling-Hinted: {schema: *string, example: n4 for n2, description: The nodes that stored the write in place of a replica.}
    X-Starling-Write-Id: {schema: *uuid, description: The write ID of the request.}
    X-Starling-Trace: {schema: *string, description: "With `trace=true`, the ID of the trace."}
    Last-Modified: {schema: *string, description: The time of the write.}
    Content-Encoding: {schema: *string, description: The encoding that was stored with the value.}
    Retry-After: {schema: *positive, description: The seconds to wait before a retry.}
    Allow: {schema: *string, required: true, description: The supported methods.}
    WWW-Authenticate: {schema: *string, description: Always `Bearer`.}

  # The error responses, by status. Each has an Error as its body, with one of the codes in x-error-codes.
  responses:
    "400": {x-error-codes: [bad_request, bad_context, bad_session, context_expired], description: The request or its context is invalid.}
    "401": {x-error-codes: [no_access], headers: [WWW-Authenticate], description: "The access token is missing, unknown or expired."}
    "403":
      x-error-codes: [lacks_role, https_required, foreign_page]
      description: The token lacks the role, the request needs HTTPS, or a browser sent it for an untrusted page.
    "404":
      x-error-codes: [not_found, no_route]
      headers: [X-Starling-Context, X-Starling-Session]
      description: The resource does not exist. If a key was deleted, send this response's context when you create it again.
    "405": {x-error-codes: [method_not_allowed], headers: [Allow], description: The route does not support the method.}
    "408": {x-error-codes: [too_slow], description: The request arrived too slowly.}
    "409":
      x-error-codes: [too_many_siblings, not_number, wrong_kind, taken, linked_bucket, write_id_expired, write_id_reused, refused, replanned]
      description: The request conflicts with the current state of the key or the cluster.
    "411": {x-error-codes: [length_required], description: The request needs `Content-Length` or chunked encoding.}
    "412": {x-error-codes: [precondition], headers: [X-Starling-Context, X-Starling-Session], description: A condition or `exclusive=true` failed.}
    "413": {x-error-codes: [too_large], description: "The key, the body or the metadata exceeds a limit."}
    "417": {x-error-codes: [bad_request], description: The `Expect` header is not supported.}
    "428": {x-error-codes: [context_required], description: "The write needs a context, or a linearizable bucket."}
    "429": {x-error-codes: [over_rate], headers: [Retry-After], description: The access token has exceeded its rate limit.}
    "431": {x-error-codes: [too_large], description: The request line and headers exceed 96 KiB or 256 lines.}
    "500": {x-error-codes: [internal], description: The node had an unexpected error and logged its cause.}
    "502": {x-error-codes: [node_unreached], description: The target node did not respond.}
    "503":
      x-error-codes: [quorum_unreached, overloaded, not_ready]
      headers: [Retry-After]
      description: Too few replicas responded, or the node cannot serve the request now. Retry, preferably at another node.
    "504": {x-error-codes: [timeout, stale], description: "The request timed out, or the replicas are behind its context."}
    "505": {x-error-codes: [bad_request], description: The HTTP version is not supported.}
    "507": {x-error-codes: [disk_full, over_quota], description: A disk is full or the bucket has reached its quota.}

  schemas:
    Error:
      go: kv.Error
      description: An error. Test `code`, and not `message`, which may change without notice.
      properties:
        outcome: {description: Whether a failed write may have taken effect. Assume `unknown` if you receive no response.}
        acked: {description: The replicas that stored the write.}
        hinted: {description: The nodes that stored the write in place of a replica.}
        failed: {description: The nodes that did not count toward the quorum.}
      examples: [{code: not_found, message: the key has no value}]
    ErrorCode: {go: kv.Code, description: The kind of an error. Later releases may add codes.}
    Outcome: {go: kv.Outcome}
    Failure: {go: kv.Failure}
    Trace: {go: internal/diagnostics/trace.Timeline}
    Text:
      go: internal/base/jsontext.Text
      description: Arbitrary bytes. Responses use a string if they are valid UTF-8, and base64 otherwise. Requests may use either form.
      oneOf: [*string, BinaryText]
    BinaryText:
      type: object
      required: [base64]
      additionalProperties: false
      properties: {base64: {type: string, contentEncoding: base64}}
      examples: [{base64: /w==}]
    Number: {go: kv.Number, type: number, description: "An integer from -2^59 to 2^59, or a 64-bit floating-point number."}
    NumberOrString: {go: node/api/schema.NumberOrString, type: [integer, string]}
    BucketName:
      type: string
      description: The optional suffix groups keys for transactions. The names `.` and `..` are not allowed.
      pattern: ^[A-Za-z0-9._-]+(~(tag|slot|one))?$
      maxLength: 128
    Quorum:
      type: string
      description: A number from 1 to 16, `one`, `quorum`, `all`, `each_quorum` or `local_quorum`.
      pattern: ^([1-9]|1[0-6]|one|quorum|all|each_quorum|local_quorum)$
    Duration:
      type: string
      description: A duration such as `250ms`, `90s`, `36h` or `1d12h`, or a whole number.
      pattern: ^([0-9]+|[0-9]+(\.[0-9]+)?(d|ns|us|ms|s|m|h)([0-9]+(\.[0-9]+)?(ns|us|ms|s|m|h))*)$
    TTL:
      description: A number of seconds, a duration from 1 second to 10 years, or `never`.
      anyOf: [*positive, Duration, {type: string, const: never}]

    Siblings: {type: object, required: [siblings], properties: {siblings: {type: array, items: Sibling}}}
    Sibling:
      go: node/api/data.jsonSibling
      description: One of the concurrent values of a key.
      properties:
        sibling: {description: "The ETag, without quotes, that the key would have if this were its only value."}
        dot: {description: The version of the value.}
        value: {description: "The value. It is always base64-encoded, unlike in a batch or an event."}
    KeyPage:
      go: node/api/data.listPage
      properties: {keys: &notNull {type: array}, entries: {type: array, items: KeyEntry, description: Present with `include`.}}
      examples: [{keys: [ann, arthur], next: arthur}]
    KeyEntry:
      go: node/api/data.listEntry
      required: [key, values]
      properties: {expires: *time, values: &values {type: array, items: Value}}
    Value: {go: node/api/data.valueAttributes, properties: {expires: *time, data: Text}}
    Batch:
      type: object
      required: [requests]
      additionalProperties: false
      properties:
        requests: {type: array, minItems: 1, maxItems: 1000, items: BatchRequest}
        atomic:
          type: boolean
          description: >-
            Makes the batch succeed or fail as a whole. Its keys must form one key group in a linearizable bucket. It has either
            only gets, or puts, patches, deletes and checks, and takes no `context` or `write_id`.
      examples: [{requests: [{put: carts/ann, value: milk}, {get: carts/bob}]}]
    BatchRequest:
      type: object
      description: Has exactly one of `get`, `put`, `patch`, `delete` and `check`, whose value is `bucket/key`, percent-encoded as in a path.
      additionalProperties: false
      properties:
        get: *string
        put: *string
        patch: {type: string, description: "Only in an atomic batch. `value` holds the JSON merge patch, as a string."}
        delete: *string
        check: *string
        value: Text
        content_type: *string
        content_encoding: *string
        meta: {type: object, additionalProperties: *string}
        ttl: TTL
        if_match: *etags
        if_none_match: *etags
        context: *string
        overwrite: *bool
        create: {type: boolean, description: Makes a patch treat a missing value as an empty object.}
        write_id: *uuid
    BatchResults: {type: object, required: [answers], properties: {answers: {type: array, items: BatchResult}}}
    BatchResult:
      go: node/api/data.batchResult
      properties:
        values: *values
        holds: {description: "After a delete in a batch that is not atomic, the types of the collections that remain."}
      examples: [{status: 200, values: [{data: milk, length: 4, modified: "2026-12-27T00:43:12Z"}], context: AQAAArXJ}]
    EventPage:
      go: node/api/data.pollJSON
      description: The response to a long poll. Send `cursor` as the parameter `since` of the next request.
      properties: {events: {type: array, items: Event}}
    Event:
      go: node/api/data.eventJSON
      description: The current state of a key that has changed.
      properties:
        values: {description: The key's values. There are several if it has siblings.}
        holds: {description: The types of the key's collections.}
        reset: {description: The watcher must discard its state. Events for all existing keys follow.}
        synced: {description: The watcher has received every write that a quorum had acknowledged before this request.}
      examples: [{key: ann, values: [{data: milk}, {data: eggs}], context: AQAAArXJ}]
    EventValue: {go: node/api/data.valueJSON}

    Counter: {go: node/api/data.counterJSON}
    CounterUpdate:
      type: object
      description: Has either `add` or `set`.
      minProperties: 1
      maxProperties: 1
      additionalProperties: false
      properties: {add: Number, set: Number}
      examples: [{add: 5}]
    SetUpdate: &itemUpdate
      type: object
      description: From 1 to 1000 changes, each of a different item. As an object key, a binary name is written as `base64:/w==`.
      minProperties: 1
      additionalProperties: false
      properties: {add: &texts {type: array, items: Text}, remove: *texts}
      examples: [{add: [milk, tea], remove: [egg]}]
    HashUpdate:
      <<: *itemUpdate
      properties:
        set: {type: object, additionalProperties: {oneOf: [Text, Number]}}
        add: &numbers {type: object, additionalProperties: Number}
        remove: *texts
      examples: [{set: {name: Ann}, add: {logins: 1}, remove: [mail]}]
    SortedSetUpdate:
      <<: *itemUpdate
      properties: {set: *numbers, add: *numbers, remove: *texts}
      examples: [{set: {ann: 12.5}, add: {bob: 1}, remove: [cid]}]
    UpdateResult: {go: node/api/data.mutationJSON}
    Removal: {type: object, required: [removed], properties: {removed: &count {type: integer, minimum: 0}}}
    SetPage: &itemPage
      type: object
      description: With `count=true`, only `count` is present. Otherwise `items` is, along with `next` if more items follow.
      properties: {items: *texts, next: Text, count: *count}
    HashPage: {<<: *itemPage, properties: {items: {type: object, additionalProperties: Text}, next: Text, count: *count}}
    SortedSetPage: {<<: *itemPage, properties: {items: {type: array, items: ScoredMember}, next: Text, count: *count}}
    ScoredMember: {go: node/api/data.memberJSON}
    Expiry:
      type: object
      required: [expires]
      properties: {expires: {type: [string, "null"], format: date-time, description: Null if the key does not expire.}}
    ExpiryUpdate: {type: object, required: [ttl], additionalProperties: false, properties: {ttl: TTL}, examples: [{ttl: 30m}]}

    BucketProperties:
      go: node/api/schema.Bucket
      description: The properties to set. The read-only fields of a response are accepted and ignored.
      required: []
      additionalProperties: false
      properties:
        n: {minimum: 0, maximum: 16, description: The replication factor.}
        r: {description: "How many replicas must respond to a read, as in the parameter `r`."}
        w: {description: "How many replicas must acknowledge a write, as in the parameter `w`."}
        ttl: {description: "The default TTL, in seconds or as a duration such as `30d`. Adding to a counter or collection does not renew it."}
        max_value: {minimum: 0, description: The size limit of a value in bytes.}
        max_siblings: {minimum: 0, maximum: 100, description: The most siblings that a key may have.}
        policy: {enum: [siblings, lww], description: Whether concurrent values are kept or the last write wins. Cannot be changed.}
        home: {description: Makes the bucket linearizable. Cannot be undone.}
        home_zone: {description: The zone in which a linearizable bucket prefers to have its homes.}
        replicas_only: {description: "Refuses `sloppy` and a larger `n`, so that garbage collection needs only replicas."}
        quota: {description: "The size at which the bucket stops growing, in bytes or with a unit such as `10GB`."}
        reap_after: {description: "How long tombstones are kept, in seconds or as a duration such as `10m`."}
      examples: [{n: 3, w: quorum, ttl: 36h}, {home: true}]
    IndexDefinition:
      type: object
      required: [json]
      additionalProperties: false
      properties:
        name: {type: string, description: Must equal the name in the path.}
        json: {type: string, maxLength: 256, description: A JSON pointer (RFC 6901) to the indexed field.}
        type: {type: string, enum: [string, number], description: The default is `string`.}
        per_group: {type: boolean, description: Indexes each key group separately. A query then reads only one group's replicas.}
        unique: {type: boolean, description: Allows each value once in a key group of a linearizable bucket. Implies `per_group`.}
      examples: [{json: /email}]
    BucketDeletion:
      type: object
      required: [bucket, deleted]
      properties:
        bucket: *string
        deleted: *bool
        unheard: &unheard {type: array, items: *string, description: The nodes that have not confirmed the change.}
    ExportPage: {go: node/api/schema.ExportPage, properties: {lines: {type: array, items: ExportLine}}}
    ExportData:
      go: internal/exportfile.Data
      description: Like Text, but also uses base64 for valid UTF-8 that escaping would make much longer.
      oneOf: [*string, BinaryText]
    ExportLine: {go: internal/exportfile.Line, description: One part of a key. `type` determines which field holds its data.}

    AccessUpdate:
      type: object
      required: [closed]
      additionalProperties: false
      properties: {closed: {type: boolean, description: True if clients need an access token.}}
    TokenRequest:
      type: object
      description: The default `ttl` is 90 days.
      required: [role]
      additionalProperties: false
      properties:
        role: {type: string, enum: [read, write, admin, metrics]}
        buckets: {type: array, items: *string, description: Bucket names or prefixes that end in `*`. The default is all buckets.}
        ttl: TTL
        rate: {type: integer, minimum: 0, maximum: 1000000, description: The most requests per second at each node. 0 means no limit.}
        label: {type: string, maxLength: 64, description: A name for people.}
      examples: [{role: write, buckets: [carts], ttl: 30d, rate: 100}]
    DeriveRequest:
      type: object
      description: The default `ttl` is 15 minutes, and the maximum is an hour. The prefix must not be empty.
        If it ends in a letter or digit, the token covers only the key of that name.
      required: [role, bucket, prefix]
      additionalProperties: false
      properties:
        role: {type: string, enum: [read, write]}
        bucket: *string
        prefix: Text
        ttl: TTL
        rate: {type: integer, minimum: 0, maximum: 1000000, description: The most requests per second at each node.}
        max_value: {type: integer, minimum: 0, maximum: 4294967295, description: The most bytes in a written value.}
        byte_rate: {type: integer, minimum: 0, maximum: 4294967295, description: The most bytes per second at each node. 0 or at least 1024.}
        no_overrides: {type: boolean, description: "Refuses requests that set `sloppy`, `sync`, an expiry, or an `r` or `w` but `quorum`."}
      examples: [{role: write, bucket: notes, prefix: ann/, ttl: 15m}]
    DerivedToken: {go: node/api/schema.DerivedToken}
    TokenList: {type: object, required: [tokens], properties: {tokens: {type: array, items: AccessToken}}}
    CreatedToken:
      go: node/api/schema.AccessToken
      description: A new access token.
      required: [token, name, role, known]
      properties:
        known: &known {type: [array, "null"], items: *string, description: The nodes that have confirmed the change.}
        unheard: *unheard
    Revocation:
      type: object
      required: [name, revoked, known]
      properties: {name: *string, revoked: *bool, known: *known, unheard: *unheard}

    Nodes: {go: node/api/schema.Nodes, properties: {findings: {type: [array, "null"], items: Finding}}}
    Finding: {go: internal/diagnostics/doctor.Finding, properties: {level: {enum: [ok, WARN, FAIL]}}}
    ChangeKind: {go: internal/rebalance.Kind, description: The kind of a topology change.}
    ChangePlan: {go: internal/rebalance.Plan}
    ClusterHistory: {type: object, required: [nodes], properties: {nodes: {type: object, additionalProperties: History}}}
    SiblingKeys: {type: object, required: [siblings], properties: {siblings: {type: array, items: KeyWithSiblings}}}
    Period: {go: internal/diagnostics/whatif.Period}
    Samples: {go: internal/diagnostics/whatif.Buckets, description: The aggregated request samples by bucket name.}
    LogLevelUpdate: {go: node/api/schema.LogLevel, additionalProperties: false, properties: {level: {enum: [debug, info, warn, error]}}}
    ThresholdUpdate: {go: node/api/schema.SlowLogThreshold, additionalProperties: false, examples: [{threshold: 20ms}]}
    Record: {go: kv/kvjson.Record}
    BackupReport:
      go: node/api/schema.BackupInfo
      required: [time]
      additionalProperties: false
      examples: [{time: "2026-12-20T03:00:00Z", whole: true}]
    RestoreHeader: {go: node/api/schema.RestoreHeader, required: []}
    AddLinkRequest: {go: internal/link/setup.AddLinkRequest}
    AddLinkProgress: {go: internal/link/setup.AddLinkProgress}
    LinkChange: {go: internal/link/setup.LinkChange}
    LinkList: {go: internal/link/setup.LinkList}
    StandbyPoint: {go: node/standby.Point}
    StandbyStatus: {go: node/standby.Status}
    DevNode: {go: internal/dev/devcontrol.Status}
