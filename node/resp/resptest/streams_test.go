package resptest

import "testing"

func TestStreams(t *testing.T) {
	testAllModes(t, []step{
		{"XADD KEY 1-1 name Ann", `"1-1"`, ""},
		{"XADD KEY 1-* name Bob age 7", `"1-2"`, ""},
		{"XADD KEY 2 a b", `"2-0"`, ""},
		{"XADD KEY 2-0 a b", "ERR The ID specified in XADD is equal or smaller than the target stream top item", ""},
		{"XADD KEY 0-0 a b", "ERR The ID specified in XADD must be greater than 0-0", ""},
		{"XADD KEY x a b", "ERR Invalid stream ID specified as stream command argument", ""},
		{"XADD KEY * a", "ERR wrong number of arguments for 'xadd' command", ""},
		{"XADD KEY-none NOMKSTREAM * a b", "nil", ""},
		{"XLEN KEY", "3", ""},
		{"XLEN KEY-none", "0", ""},
		{"TYPE KEY", "stream", ""},
		{"OBJECT ENCODING KEY", `"stream"`, ""},
		{"LLEN KEY", "WRONGTYPE Operation against a key holding the wrong kind of value", ""},
		{"XRANGE KEY - +", `[["1-1" ["name" "Ann"]] ["1-2" ["name" "Bob" "age" "7"]] ["2-0" ["a" "b"]]]`, ""},
		{"XRANGE KEY 1 1 COUNT 1", `[["1-1" ["name" "Ann"]]]`, ""},
		{"XRANGE KEY (1-1 (2-0", `[["1-2" ["name" "Bob" "age" "7"]]]`, ""},
		{"XRANGE KEY - + COUNT 0", "nil", ""},
		{"XRANGE KEY + -", "[]", ""},
		{"XREVRANGE KEY + - COUNT 1", `[["2-0" ["a" "b"]]]`, ""},
		{"XREVRANGE KEY (2-0 1-2", `[["1-2" ["name" "Bob" "age" "7"]]]`, ""},
		{"XREAD STREAMS KEY 1-2", `[["KEY" [["2-0" ["a" "b"]]]]]`, `{"KEY":[["2-0" ["a" "b"]]]}`},
		{"XREAD COUNT 1 STREAMS KEY 0", `[["KEY" [["1-1" ["name" "Ann"]]]]]`, `{"KEY":[["1-1" ["name" "Ann"]]]}`},
		{"XREAD STREAMS KEY $", "nil", ""},
		{"XREAD STREAMS KEY", "ERR wrong number of arguments for 'xread' command", ""},
		{"XDEL KEY 1-1 1-1 5", "1", ""},
		{"XTRIM KEY MAXLEN 1", "1", ""},
		{"XTRIM KEY MAXLEN ~ 0", "0", ""},
		{"XTRIM KEY MINID 3", "1", ""},
		{"XLEN KEY", "0", ""},
		{"EXISTS KEY", "1", ""},
		{"XADD KEY 2-0 a b", "ERR The ID specified in XADD is equal or smaller than the target stream top item", ""},
		{"XADD KEY MAXLEN 1 3 a b", `"3-0"`, ""},
		{"XADD KEY MAXLEN 1 4 a c", `"4-0"`, ""},
		{"XSETID KEY 3", "ERR The ID specified in XSETID is smaller than the target stream top item", ""},
		{"XSETID KEY 9 ENTRIESADDED 20 MAXDELETEDID 3-0", "OK", ""},
		{"XSETID KEY-none 9", "ERR no such key", ""},
		{
			"XINFO STREAM KEY", `["length" 1 "radix-tree-keys" 0 "radix-tree-nodes" 1 "last-generated-id" "9-0" "max-deleted-entry-id" "3-0" ` +
				`"entries-added" 20 "recorded-first-entry-id" "4-0" "groups" 0 "first-entry" ["4-0" ["a" "c"]] "last-entry" ["4-0" ["a" "c"]]]`,
			`{"entries-added":20 "first-entry":["4-0" ["a" "c"]] "groups":0 "last-entry":["4-0" ["a" "c"]] "last-generated-id":"9-0" "length":1 ` +
				`"max-deleted-entry-id":"3-0" "radix-tree-keys":0 "radix-tree-nodes":1 "recorded-first-entry-id":"4-0"}`,
		},
		{"DEL KEY", "1", ""},
		{"EXISTS KEY", "0", ""},
		{"XADD KEY 1 a b", `"1-0"`, ""},
	})
}
