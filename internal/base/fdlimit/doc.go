// Package fdlimit reports how many files the process may have open. It hides the
// differences between operating systems: the limit is signed on FreeBSD, and Windows has none.
package fdlimit
