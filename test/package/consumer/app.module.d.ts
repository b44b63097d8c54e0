/** Stands for the module of the README, which a consumer's project has in this place. */
export declare class AppModule {}
