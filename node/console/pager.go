package console

import "strconv"

// rowsOnPage is how many rows a page shows of a list that may be long.
const rowsOnPage = 50

// pager leads to the other pages of a list. A link without an address is not shown.
type pager struct {
	Text           string
	Previous, Next cell
}

// pageOf returns the part of a list that the address asks for, and its pager: nil if the list fits on one
// page. parameter says how many rows to skip; each list of a page has its own.
func pageOf[Row any](v *visit, parameter string, all []Row) ([]Row, *pager) {
	from, p := v.pagerOf(parameter, len(all))
	return all[from:min(from+rowsOnPage, len(all))], p
}

// skipped is how many rows the address asks to skip.
func (v *visit) skipped(parameter string) int {
	n, _ := strconv.ParseInt(v.r.URL.Query().Get(parameter), 10, 32) // zero, or the nearest number in range
	return max(int(n), 0)
}

// pagerOf is pageOf for a list of which only the length is known. It returns the index of the first row.
func (v *visit) pagerOf(parameter string, rows int) (int, *pager) {
	if rows <= rowsOnPage {
		return 0, nil
	}

	from := v.skipped(parameter)
	if from >= rows { // the list has become shorter
		from = (rows - 1) / rowsOnPage * rowsOnPage
	}
	to := min(from+rowsOnPage, rows)

	p := &pager{Text: number(from+1) + " to " + number(to) + " of " + number(rows)}
	if from > 0 {
		p.Previous = cell{Text: "Previous", Link: v.link(parameter, strconv.Itoa(max(from-rowsOnPage, 0)))}
	}
	if to < rows {
		p.Next = cell{Text: "Next", Link: v.link(parameter, strconv.Itoa(to))}
	}
	return from, p
}
