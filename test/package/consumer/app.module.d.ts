/** Stands for the module of the walk-through, which a consumer's project has in this place. */
export declare class AppModule {}
