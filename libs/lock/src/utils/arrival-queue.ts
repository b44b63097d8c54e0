/** An item's place in an {@link ArrivalQueue}. */
interface Place<Item> {
  readonly item: Item;
  readonly arrivedAt: number;
  previous: Place<Item> | undefined;
  next: Place<Item> | undefined;
}

/**
 * A queue that is sorted by the time of arrival. Items with the same time stay in the order in which they were added.
 * It is a linked list, so that an item can be put between two others, or removed, without moving the rest.
 */
export class ArrivalQueue<Item> {
  private readonly places = new Map<Item, Place<Item>>();
  private head: Place<Item> | undefined;
  private tail: Place<Item> | undefined;

  get size(): number {
    return this.places.size;
  }

  get first(): Item | undefined {
    return this.head?.item;
  }

  /** Inserts the item in its place. The search starts at the tail, because most items arrive last. */
  add(item: Item, arrivedAt: number): void {
    let previous = this.tail;
    while (previous !== undefined && previous.arrivedAt > arrivedAt) previous = previous.previous;
    const next = previous === undefined ? this.head : previous.next;
    const place: Place<Item> = { item, arrivedAt, previous, next };
    this.link(previous, place);
    this.link(place, next);
    this.places.set(item, place);
  }

  /** Removes an item, if it is in the queue. */
  delete(item: Item): void {
    const place = this.places.get(item);
    if (place === undefined) return;
    this.places.delete(item);
    this.link(place.previous, place.next);
  }

  /** Makes two places neighbours. Undefined stands for an end of the queue. */
  private link(previous: Place<Item> | undefined, next: Place<Item> | undefined): void {
    if (previous === undefined) this.head = next;
    else previous.next = next;
    if (next === undefined) this.tail = previous;
    else next.previous = previous;
  }
}
