// Package compat tests that programs for the previous release still work. It sends the same HTTP requests, Redis commands
// and CLI commands to five nodes of that release and to five of this build, first healthy and then with one node down. The
// results must differ exactly as testdata/differences.txt says.
//
// The test needs the build tag e2e, and the previous release's binary in CHAOS_LAST_RELEASE. With -v -results, it logs all results.
//
// # Scripts
//
// The other files in testdata have one step per line:
//
//	PUT /kv/$b/ann | If-Match: $etag | milk    an HTTP request, without the prefix /v1, with its headers and body
//	admin GET /repairs                         the same on the admin port
//	slow PUT /kv/$b/ann | milk                 a request whose body arrives 1.5 seconds after its headers
//	slow REQUEST | meanwhile REQUEST           the same, but another request succeeds before the body arrives
//	redis SET ann "two words"                  a Redis command
//	cli get $b/ann                             a command of the CLI
//	only(^nodes) GET /cluster                  any step, of which only the result and the matching fields are compared
//
// $b is a bucket name that no other run of a script uses, and $dir is a directory that initially has the file site/page.txt.
// $context and $etag are the latest such response headers. $newid makes a write ID, which $id repeats. ${newid-1m} and
// ${newid+1m} make one with a clock that is a minute slow or fast. $large exceeds the nodes' max-value.
// $up is the number of running nodes. All runs share the buckets "few" and "many", and must not change them.
//
// # Comparison
//
// A step yields its result (a status, exit code or Redis reply), its headers, and its output, which is split into fields if it
// is JSON. Error messages and advice may change, so they are left out. Times, contexts and other random values must only be present.
//
// No step may depend on timing or on the placement of keys. Most buckets therefore have n=5: the node that receives the
// requests then coordinates every write, and the node that is down is a replica of every key.
//
// # Concurrent requests
//
// A second test sends pairs of concurrent requests for one key to three nodes of each release. It repeats each pair with fresh
// keys, and compares how often each outcome occurs. An outcome consists of the two responses and of what the later reads show.
// Each pair runs in six suites, which combine a kind of bucket with one or two receiving nodes, such as siblings/two-nodes.
// testdata/pairs.txt describes a pair in these lines:
//
//	pair NAME     begins the pair
//	setup STEP    must succeed first, and sets $context and $etag for both requests
//	send STEP     one of the two requests, or both if the pair has only one such line
//	read STEP     runs after both have ended; only(...) selects the fields that belong to the outcome
//
// $key is the bucket and the key. $client stands for the headers that the client libraries send, with a new write ID. $side is 1
// in one request and 2 in the other. The values new1 and new2 both count as "new", so that it does not matter which side wins.
//
// Only large shifts are reported, as the outcome that has lost the most and the one that has gained the most. How often two
// requests overlap depends on the machine, so a shift that differences.txt lists need not occur.
package compat
