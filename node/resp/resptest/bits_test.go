package resptest

import "testing"

func TestBits(t *testing.T) {
	testBothProtocols(t, []step{
		{"SETBIT KEY 7 1", "0", ""},
		{"SETBIT KEY 7 0", "1", ""},
		{"SETBIT KEY 20 1", "0", ""},
		{"GETBIT KEY 20", "1", ""},
		{"GETBIT KEY 100", "0", ""},
		{"SETBIT KEY x 1", "ERR bit offset is not an integer or out of range", ""},
		{"SETBIT KEY 1 2", "ERR bit is not an integer or out of range", ""},
		{"STRLEN KEY", "3", ""},
		{"SET KEY foobar", "OK", ""},
		{"BITCOUNT KEY", "26", ""},
		{"BITCOUNT KEY 0 0", "4", ""},
		{"BITCOUNT KEY 1 1", "6", ""},
		{"BITCOUNT KEY 5 30 BIT", "17", ""},
		{"BITCOUNT KEY 1", "ERR syntax error", ""},
		{"BITCOUNT KEY-none", "0", ""},
		{`SET KEY-p "\xff\xf0\x00"`, "OK", ""},
		{"BITPOS KEY-p 0", "12", ""},
		{"BITPOS KEY-p 1 2", "-1", ""},
		{"BITPOS KEY-p 1 7 15 BIT", "7", ""},
		{`SET KEY-q "\xff"`, "OK", ""},
		{"BITPOS KEY-q 0", "8", ""},
		{"BITPOS KEY-q 0 0 -1", "-1", ""},
		{"BITPOS KEY-none 0", "0", ""},
		{"BITPOS KEY-none 1", "-1", ""},
		{"BITFIELD KEY-f INCRBY i5 100 1 GET u4 0", "[1 0]", ""},
		{"BITFIELD KEY-f SET u8 #1 255 INCRBY u8 #1 10", "[0 9]", ""},
		{"BITFIELD KEY-f OVERFLOW SAT INCRBY u2 102 5 OVERFLOW FAIL INCRBY u2 102 1", "[3 nil]", ""},
		{"BITFIELD KEY-f SET i8 #5 -100 OVERFLOW SAT INCRBY i8 #5 -100", "[0 -128]", ""},
		{"BITFIELD_RO KEY-f GET i8 #5 GET u8 #1", "[-128 9]", ""},
		{"BITFIELD_RO KEY-f SET i8 #5 1", "ERR BITFIELD_RO only supports the GET subcommand", ""},
		{"BITFIELD KEY-f GET u64 0", "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.", ""},
		{"SELECT 8", "OK", ""},
		{"MSET KEY-a abc KEY-b ABCD", "OK", ""},
		{"BITOP OR KEY-c KEY-a KEY-b", "4", ""},
		{"GET KEY-c", `"abcD"`, ""},
		{"BITOP NOT KEY-c KEY-a KEY-b", "ERR BITOP NOT must be called with a single source key.", ""},
	})
}
